use super::*;

const KEY: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn every_change_to_a_file_is_detected() {
    let cipher = Cipher::generate();
    let file = cipher.encrypt("a", b"secret").to_vec();
    assert_eq!(file.len(), "secret".len() + OVERHEAD_BYTES);
    assert_eq!(cipher.decrypt("a", file.clone()).unwrap(), "secret");
    assert_ne!(cipher.encrypt("a", b"secret")[HEADER_BYTES..], file[HEADER_BYTES..]);
    assert_eq!(cipher.decrypt("b", file.clone()), Err(DecryptError::Authentication));
    assert_eq!(Cipher::generate().decrypt("a", file.clone()), Err(DecryptError::OtherKey));
    for index in 0..file.len() {
        let mut changed = file.clone();
        changed[index] ^= 1;
        assert!(cipher.decrypt("a", changed).is_err());
        assert!(cipher.decrypt("a", file[..index].to_vec()).is_err());
    }
}

#[test]
fn a_key_survives_an_editor_but_a_weak_key_is_rejected() {
    let id = |text: &str| OperatorKey::parse(text.as_bytes()).map(|it| it.id());
    assert_eq!(id(&format!("\u{feff} {KEY}\r\n")).unwrap(), id(KEY).unwrap());
    for weak in ["", "password", &"0".repeat(64), &format!("{}\n", &KEY[1..]), &KEY.repeat(200)] {
        assert!(id(weak).is_err(), "{weak}");
    }
}

/// The bytes were made from the documented format, with Python's `cryptography` package.
#[test]
fn the_documented_format_is_read() {
    let bytes = |text: &str| hex::decode(text).unwrap();
    let slot = "72696e676b7620656e6372797074656420310a1fdc3a11584f6619806f1d130042ced8ffa204bd6a\
        15c79474f093bec5cb1dd9841fcd68ce7d4f6474cb3fc8ed0f63ef4902744d2e4fac87c50b13c353\
        09640455804d0969335f253290d0b0f29f33c95fc5d6d257e4e15a";
    let file = "72696e676b7620656e6372797074656420310a8bcd0272291ab5affd2e1ce91c7dc723527c9b3ad6\
        9af52effd29f8355ad8e5eb392304087aa677492e0c71138ce52b801a2b5ea69319a8e9b728fbca4";
    let master = OperatorKey::parse(KEY.as_bytes()).unwrap().open(bytes(slot)).unwrap();
    assert_eq!(master.decrypt("chunks/a", bytes(file)).unwrap(), "hello");
    assert_eq!(
        hex::encode(master.naming().hash(b"hello")),
        "776a314377fbcce2b44f6bbe753b305e477a2c6da5571f905988d117741d1d22"
    );
}
