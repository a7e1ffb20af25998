use std::assert_matches;

use kvapi::access::{
    AccessList, CopyAccessRequest, DeclareAccessRequest, REVOKED_MAX, StoreTokenRequest,
};
use kvapi::token::{Scopes, Token};
use kvcore::cluster::{AccessTokenId, AccessTokens};
use kvcore::{ClusterId, Level};

use super::*;
use crate::test_cluster::first_view;

const OWN: AccessTokenId = AccessTokenId(1);

fn with<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}

fn record(id: u64, name: &str, read: &str) -> StoreTokenRequest {
    let scopes = match read {
        "admin" => Scopes { admin: true, ..Scopes::default() },
        prefix => Scopes { read: vec![prefix.to_owned()], ..Scopes::default() },
    };
    let fingerprint = Token::new(id, [id as u8; 32]).fingerprint();
    StoreTokenRequest::new(name.to_owned(), fingerprint, scopes, None)
}

fn limit(prefix: &str, reads: u64) -> kvapi::rate_limits::RateLimit {
    let prefix = Some(prefix.to_owned());
    kvapi::rate_limits::RateLimit { prefix, reads: Some(reads), ..Default::default() }
}

fn ids(ids: &[u64]) -> Vec<String> {
    ids.iter().map(|id| format!("{id:016x}")).collect()
}

fn source(tokens: &[StoreTokenRequest]) -> AccessList {
    let cluster_id = ClusterId(77).to_string();
    with(AccessList::default(), |it| {
        it.cluster_id = cluster_id;
        it.tokens = tokens.to_vec();
    })
}

fn tokens(tokens: &[StoreTokenRequest]) -> DeclareAccessRequest {
    with(DeclareAccessRequest::default(), |it| it.tokens = Some(tokens.to_vec()))
}

/// A cluster whose operator has the token `admin`.
struct Cluster(ClusterState);

impl Cluster {
    fn new() -> Self {
        let mut state = ClusterState { level: Level::NEWEST, ..(*first_view().state).clone() };
        state.access_tokens.is_set_up = true;

        let mut cluster = Self(state);
        cluster.declare(&tokens(&[record(OWN.0, "admin", "admin")])).unwrap();
        cluster
    }

    fn submit(&mut self, command: ClusterCommand) -> ClusterOutcome {
        let revision = self.0.revision;
        kvcore::cluster::apply(&mut self.0, revision, command)
    }

    fn execute(&mut self, plan: &AccessPlan) -> String {
        for command in plan.commands() {
            assert_eq!(self.submit(command), ClusterOutcome::Done);
        }
        plan.entries.iter().map(|entry| format!("{entry}\n")).collect()
    }

    fn declare(&mut self, request: &DeclareAccessRequest) -> Result<String, AccessRejection> {
        let plan = declare(&self.0, request, Some(OWN))?;
        Ok(self.execute(&plan))
    }

    /// Also checks that a second copy has nothing to do.
    fn copy(&mut self, list: &AccessList, admin_tokens: bool) -> String {
        let request = CopyAccessRequest::new(list.clone(), admin_tokens, false);
        let report = self.execute(&copy(&self.0, &request, &[OWN]).unwrap());

        assert_eq!(copy(&self.0, &request, &[OWN]).unwrap().commands(), []);
        report
    }

    fn tokens(&self) -> String {
        let tokens = list_of(&self.0).tokens.into_iter();
        tokens.map(|it| format!("{}: {}", it.name, it.scopes)).collect::<Vec<_>>().join("; ")
    }
}

#[test]
fn a_copy_has_everything_that_the_source_lists() {
    let mut from = Cluster::new();
    let expiring = with(record(2, "shop", "shop/"), |it| it.expires_at_ms = Some(5));
    from.declare(&tokens(&[expiring])).unwrap();
    let prefix = Bytes::from_static(b"\xff");
    from.submit(ClusterCommand::SetQuota { prefix: prefix.clone(), bytes_max: Some(9) });
    let limit = RateLimit { reads: None, writes: Some(0) };
    from.submit(ClusterCommand::SetRateLimit { prefix, limit });
    from.submit(ClusterCommand::RevokeAccessToken(AccessTokenId(3)));

    let mut to = Cluster::new();
    let list = list_of(&from.0);
    to.copy(&list, false);

    assert_eq!(list.revoked, ids(&[3]));
    assert_eq!(list_of(&to.0), with(list, |it| it.origins = vec![it.cluster_id.clone()]));
}

#[test]
fn admin_tokens_need_the_flag_and_existing_names_win() {
    let mut cluster = Cluster::new();
    cluster.declare(&tokens(&[record(2, "shop", "own/")])).unwrap();
    let list =
        source(&[record(5, "admin", "admin"), record(6, "ops", "admin"), record(7, "shop", "a/")]);

    assert_eq!(
        cluster.copy(&list, false),
        "skip the token admin: this cluster has its own token of that name\n\
         skip the token ops: admin tokens need --admin-tokens\n\
         skip the token shop: this cluster has its own token of that name\n"
    );
    cluster.copy(&list, true);
    assert_eq!(cluster.tokens(), "admin: admin; ops: admin; shop: read \"own/\"");
}

#[test]
fn a_copy_does_not_gain_the_admin_scope_without_the_flag() {
    let mut cluster = Cluster::new();
    cluster.copy(&source(&[record(2, "shop", "a/")]), false);
    cluster.copy(&source(&[record(2, "shop", "admin")]), false);

    assert_eq!(cluster.tokens(), "admin: admin; shop: read \"a/\"");
}

#[test]
fn a_cluster_without_credentials_keeps_the_name_of_its_first_token_free() {
    let mut cluster = Cluster::new();
    cluster.0.access_tokens = AccessTokens::default();
    cluster.copy(&source(&[record(5, "admin", "admin")]), true);

    assert_eq!(cluster.tokens(), "");
}

#[test]
fn a_repeated_copy_follows_the_source_except_where_an_operator_has_intervened() {
    let mut cluster = Cluster::new();
    let mut list = source(&[record(2, "a", "1"), record(3, "b", "1"), record(4, "c", "1")]);
    list.rate_limits = vec![limit("x", 1), limit("y", 1), limit("z", 1)];
    cluster.copy(&list, false);

    cluster.declare(&tokens(&[record(3, "b", "own")])).unwrap();
    let own = RateLimit { reads: Some(9), writes: None };
    cluster.submit(ClusterCommand::SetRateLimit { prefix: "z".into(), limit: own });

    // The source has replaced `c` with a new token of that name.
    list.tokens = vec![record(2, "a", "2"), record(3, "b", "2"), record(5, "c", "2")];
    list.rate_limits = vec![limit("x", 2)];
    cluster.copy(&list, false);

    assert_eq!(cluster.tokens(), "a: read \"2\"; admin: admin; b: read \"own\"; c: read \"2\"");
    assert_eq!(list_of(&cluster.0).rate_limits, [limit("x", 2), limit("z", 9)]);
}

#[test]
fn a_revocation_in_either_cluster_outlasts_older_lists() {
    let mut cluster = Cluster::new();
    let old = source(&[record(2, "a", "1"), record(3, "b", "1"), record(4, "c", "1")]);
    cluster.copy(&source(&old.tokens[..2]), false);

    cluster.submit(ClusterCommand::RevokeAccessToken(AccessTokenId(2)));
    cluster.copy(&with(old.clone(), |it| it.revoked = ids(&[3, 4])), false);
    cluster.copy(&old, false);

    assert_eq!(cluster.tokens(), "admin: admin");
}

#[test]
fn a_token_that_a_stale_list_lacked_returns() {
    let mut cluster = Cluster::new();
    let list = source(&[record(2, "a", "1")]);
    for list in [&list, &source(&[]), &list] {
        cluster.copy(list, false);
    }

    assert_eq!(cluster.tokens(), "a: read \"1\"; admin: admin");
}

#[test]
fn a_copy_never_revokes_or_demotes_the_operators_token() {
    let mut cluster = Cluster::new();
    cluster.copy(&source(&[record(OWN.0, "admin", "admin")]), true);
    cluster.copy(&source(&[record(OWN.0, "admin", "a/")]), true);
    let report = cluster.copy(&with(source(&[]), |it| it.revoked = ids(&[OWN.0])), true);

    assert!(report.contains("the source has revoked it"), "{report}");
    assert_eq!(cluster.tokens(), "admin: admin");
}

#[test]
fn a_declaration_recreates_no_revoked_token() {
    let mut cluster = Cluster::new();
    let file = tokens(&[record(2, "shop", "a/")]);
    cluster.declare(&file).unwrap();
    cluster.submit(ClusterCommand::RevokeAccessToken(AccessTokenId(2)));

    assert_matches!(
        cluster.declare(&file),
        Err(AccessRejection::Cluster(ClusterRejection::TokenRevoked { .. }))
    );
}

#[test]
fn a_declaration_changes_scopes_but_keeps_the_secret_and_an_omitted_expiry() {
    let mut cluster = Cluster::new();
    let expiring = with(record(2, "shop", "a/"), |it| it.expires_at_ms = Some(5));
    cluster.declare(&tokens(&[expiring])).unwrap();
    cluster.declare(&tokens(&[record(2, "shop", "b/")])).unwrap();

    let expected = with(record(2, "shop", "b/"), |it| it.expires_at_ms = Some(5));
    assert_eq!(list_of(&cluster.0).tokens[1], expected);

    let other_secret = with(expected, |it| it.fingerprint = Token::new(2, [9; 32]).fingerprint());
    assert_matches!(
        cluster.declare(&tokens(&[other_secret])),
        Err(AccessRejection::Cluster(ClusterRejection::TokenIdTaken { .. }))
    );
}

#[test]
fn a_declaration_spares_the_callers_token() {
    let mut cluster = Cluster::new();
    cluster.declare(&tokens(&[record(2, "shop", "a/")])).unwrap();
    let rotation = tokens(&[record(3, "shop", "b/")]);

    assert_matches!(
        cluster.declare(&rotation),
        Err(AccessRejection::Cluster(ClusterRejection::TokenNameTaken { .. }))
    );
    cluster.declare(&with(rotation, |it| it.revoke = ids(&[OWN.0, 2]))).unwrap();
    assert_eq!(cluster.tokens(), "admin: admin; shop: read \"b/\"");

    let expired = with(record(OWN.0, "admin", "admin"), |it| it.expires_at_ms = Some(0));
    for own in [record(OWN.0, "admin", "a/"), expired] {
        assert_matches!(cluster.declare(&tokens(&[own])), Err(AccessRejection::OwnToken { .. }));
    }
}

#[test]
fn only_a_declared_section_replaces_the_limits() {
    let mut cluster = Cluster::new();
    let limits = |limits| with(DeclareAccessRequest::default(), |it| it.rate_limits = Some(limits));
    cluster.declare(&limits(vec![limit("x", 1), limit("y", 1)])).unwrap();

    assert_eq!(cluster.declare(&DeclareAccessRequest::default()).unwrap(), "");
    cluster.declare(&limits(vec![limit("y", 2)])).unwrap();
    assert_eq!(list_of(&cluster.0).rate_limits, [limit("y", 2)]);
}

#[test]
fn a_rejected_command_changes_nothing() {
    let mut cluster = Cluster::new();
    let plan =
        declare(&cluster.0, &tokens(&[record(2, "a", ""), record(3, "b", "")]), None).unwrap();
    cluster.submit(ClusterCommand::RevokeAccessToken(AccessTokenId(3)));
    let before = cluster.0.clone();

    assert_matches!(cluster.submit(plan.commands().remove(0)), ClusterOutcome::Rejected(_));
    assert_eq!(cluster.0, before);
}

#[test]
fn the_record_keeps_the_newest_revocations() {
    let mut cluster = Cluster::new();
    let revoked: Vec<u64> = (2..).take(REVOKED_MAX).collect();
    cluster.copy(&with(source(&[]), |it| it.revoked = ids(&revoked)), false);
    cluster.submit(ClusterCommand::RevokeAccessToken(AccessTokenId(0)));

    assert_eq!(list_of(&cluster.0).revoked, [ids(&revoked[1..]), ids(&[0])].concat());
}

#[test]
fn below_level_19_a_revocation_adds_nothing_to_the_state() {
    let mut cluster = Cluster::new();
    cluster.0.level = Level::FLOOR;
    cluster.submit(ClusterCommand::RevokeAccessToken(OWN));

    assert!(codec::encode(&cluster.0)[0] <= Level::FLOOR.get());
}
