use std::os::unix::fs::PermissionsExt;

use super::*;

fn node(text: &str) -> NodeSpec {
    text.parse().expect("a node")
}

#[test]
fn a_node_spec_round_trips() {
    for (text, written) in [
        ("n1=10.0.0.1", "n1=10.0.0.1:7400"),
        ("n1=10.0.0.1:1", "n1=10.0.0.1:1"),
        ("n1=::1", "n1=[::1]:7400"),
        ("n1=[::1]:9,n1.example", "n1=[::1]:9,n1.example"),
    ] {
        assert_eq!(node(text).to_string(), written);
        assert_eq!(node(written), node(text));
    }
    for text in ["ca.key=h", "n1", "n1=", "=h", "a b=h", "n1=h:0", "n1=h:x", "n1=h/x", "n1=h,"] {
        assert!(text.parse::<NodeSpec>().is_err(), "{text}");
    }
}

#[test]
fn secrets_are_owner_only_and_existing_credentials_are_not_overwritten() {
    let directory = tempfile::tempdir().expect("a directory");
    let root = directory.path().join("creds");
    let created = Credentials::create(&root, &[node("n1=h1"), node("n2=h2")]).expect("made");
    let mode = |path: &str| {
        let metadata = fs::metadata(root.join(path)).expect("it is there");
        metadata.permissions().mode() & 0o777
    };
    for secret in ["ca.key", "admin.token", "n1/node.key", "n2/node.key"] {
        assert_eq!(mode(secret), 0o600, "{secret}");
    }
    assert_eq!([mode("."), mode("n1")], [0o700, 0o700]);
    assert!(!root.join("n1/ca.key").exists() && !root.join("n1/admin.token").exists());
    let before = created.ca_certificates().expect("readable");
    let again = Credentials::create(&root, &[node("n1=h1")]).expect_err("it is there");
    assert_eq!(again.exit, Exit::Conflict);
    assert_eq!(created.ca_certificates().expect("readable"), before);
    assert_eq!(created.add(node("n1=h3")).expect_err("known").exit, Exit::Conflict);
    created.add(node("n3=h3:7500")).expect("added");
    let endpoints: Vec<String> =
        created.endpoints().expect("readable").iter().map(ToString::to_string).collect();
    assert_eq!(endpoints, ["https://h1:7400", "https://h2:7400", "https://h3:7500"]);
}

#[test]
fn nodes_refer_to_a_replaced_admin_token_until_they_are_renewed() {
    let directory = tempfile::tempdir().expect("a directory");
    let created =
        Credentials::create(&directory.path().join("creds"), &[node("n1=h1"), node("n2=h2")])
            .expect("made");
    let outdated = || created.nodes_with_another_token().expect("readable").len();
    assert_eq!(outdated(), 0);
    let replacement = Token::new(rand::random(), rand::random()).reveal();
    created.write(ADMIN_TOKEN, replacement.as_bytes(), true).expect("written");
    assert_eq!(outdated(), 2);
    created.renew(&[]).expect("renewed");
    assert_eq!(outdated(), 0);
}

#[test]
fn both_cas_are_trusted_during_a_rotation() {
    let directory = tempfile::tempdir().expect("a directory");
    let root = directory.path().join("creds");
    let created = Credentials::create(&root, &[node("n1=h1")]).expect("made");
    let count = |created: &Credentials| {
        created.ca_certificates().expect("readable").matches(PEM_END).count()
    };
    let old = created.ca_certificates().expect("readable");
    let key = fs::read(root.join(CA_KEY)).expect("readable");
    created.add_ca().expect("added");
    let new_key = fs::read(root.join(CA_KEY)).expect("readable");
    fs::write(root.join(CA_KEY), key).expect("writable");
    let error = created.renew(&[]).expect_err("the new key was not written before a crash");
    assert!(error.to_string().contains("ca.key does not match the newest CA"), "{error}");
    fs::write(root.join(CA_KEY), new_key).expect("writable");
    assert_eq!(count(&created), 2);
    assert!(created.ca_certificates().expect("readable").ends_with(&old));
    let rejected = created.retire_old_cas().expect_err("n1 has an old certificate");
    assert!(rejected.to_string().contains("n1"), "{rejected}");
    assert_eq!(created.renew(&[]).expect("renewed").len(), 1);
    created.retire_old_cas().expect("retired");
    let error = created.retire_old_cas().expect_err("only one CA is left");
    assert!(error.to_string().contains("no old CA to retire"), "{error}");
    assert_eq!(count(&created), 1);
    assert_ne!(created.ca_certificates().expect("readable"), old);
    let of_node = fs::read_to_string(root.join("n1/ca.crt")).expect("readable");
    assert_eq!(of_node, created.ca_certificates().expect("readable"));
    assert!(created.for_operator().expect("made").is_some());
}
