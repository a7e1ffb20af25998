//! Admin endpoints that create, list and revoke tokens. Tokens are checked in
//! [`crate::frontend::auth`].

use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use kvadmin::access::{describe_scopes, parse_scopes};
use kvadmin::status::millis;
use kvapi::ProblemCode;
use kvapi::token::{
    self, CreateToken, CreatedToken, ListedToken, REVOKE_TOKEN_PATH, RevokeToken, TOKENS_PATH,
    TokenInfo, TokenList, Tokens,
};
use kvcore::cluster::{AccessToken, AccessTokenId, ClusterCommand, ClusterState};

use super::diagnostics::query_nodes;
use crate::control::commands;
use crate::frontend::rejection::{ApiError, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, NoParams, Params};
use crate::observability::clients::tokens::TokenUses;
use crate::rpc::diagnostics::{Diagnostic, DiagnosticQuery};

/// List the tokens and their use, without their secrets.
#[utoipa::path(
    get,
    path = TOKENS_PATH,
    responses((status = 200, description = "All tokens", body = TokenList))
)]
pub async fn tokens(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<TokenList>, ApiError> {
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;

    let mut list = TokenList::default();
    let mut nodes = Vec::new();
    app.activity().tokens.note_nodes(&view.state);
    let responses = query_nodes(&app, &[], DiagnosticQuery::TokenUses, deadline).await?;
    list.silent = responses.silent;
    for (_, response) in responses.received {
        if let Diagnostic::TokenUses(uses) = response {
            nodes.push(uses);
        }
    }

    let observed = nodes.iter().map(|node| millis(node.observed));
    list.observed_ms = observed.min().filter(|_| list.silent.is_empty());

    let tokens = view.state.access_tokens.by_id.iter();
    list.tokens = tokens.map(|(id, token)| with_use(*id, token, &nodes)).collect();
    list.tokens.sort_by(|one, other| one.info.name.cmp(&other.info.name));
    Ok(Json(list))
}

fn with_use(id: AccessTokenId, token: &AccessToken, nodes: &[TokenUses]) -> ListedToken {
    let rate = |node: &TokenUses| {
        let requests = node.tokens.get(&id).map_or(0, |used| used.requests);
        requests as f64 / node.window.as_secs_f64().max(1.0)
    };

    let mut listed = ListedToken::default();
    listed.info = info(id, token);
    listed.idle_ms = nodes.iter().filter_map(|node| Some(millis(node.tokens.get(&id)?.idle))).min();
    listed.requests_per_second = (!nodes.is_empty()).then(|| nodes.iter().map(rate).sum());
    listed
}

/// Create a token. The secret is returned only once; the cluster stores its hash.
#[utoipa::path(
    post,
    path = TOKENS_PATH,
    request_body = CreateToken,
    responses((status = 200, description = "The token", body = CreatedToken))
)]
pub async fn create(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(request): Json<CreateToken>,
) -> Result<Json<CreatedToken>, ApiError> {
    let malformed = |detail: String| reject(ProblemCode::MalformedRequest, detail);
    let scopes = parse_scopes(&request.scopes).map_err(malformed)?;
    token::check_name(&request.name).map_err(malformed)?;

    let secret = token::Token::new(rand::random(), rand::random());
    let id = AccessTokenId(secret.id);
    let now_ms = app.admin().clock_ms();
    let expires_at_ms = request.valid_ms.map(|valid_ms| now_ms.saturating_add(valid_ms));
    let token = AccessToken { name: request.name, hash: secret.hash(), scopes, expires_at_ms };
    let info = info(id, &token);

    remove_expired(&app, &token.name, now_ms, deadline).await?;
    let command = ClusterCommand::CreateAccessToken { id, token };
    commands::submit(app.admin(), command, deadline).await.map_err(|error| app.rejection(error))?;
    commands::wait_until_visible(app.admin(), |state| state.access_tokens.by_id.contains_key(&id))
        .await;

    Ok(Json(CreatedToken { token: secret.reveal(), info }))
}

/// Removes expired tokens that would block a new token: the token with the same name, or any
/// expired tokens if the table is full.
async fn remove_expired(
    app: &App,
    name: &str,
    now_ms: u64,
    deadline: Instant,
) -> Result<(), ApiError> {
    /// Each removal is a write to group 0. Creating the next token removes more.
    const REMOVALS_MAX: usize = 10;
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    let tokens = &view.state.access_tokens.by_id;
    let is_full = tokens.len() >= AccessToken::COUNT_MAX;
    let expired = tokens.iter().filter(|(_, token)| token.is_expired(now_ms));
    let to_remove = expired.filter(|(_, token)| is_full || token.name == name).take(REMOVALS_MAX);
    for (id, _) in to_remove {
        let command = ClusterCommand::RevokeAccessToken(*id);
        commands::submit(app.admin(), command, deadline)
            .await
            .map_err(|error| app.rejection(error))?;
    }
    Ok(())
}

/// Revoke a token. Every node that is connected to the cluster rejects it within three seconds.
#[utoipa::path(
    post,
    path = REVOKE_TOKEN_PATH,
    request_body = RevokeToken,
    responses((status = 200, description = "The remaining tokens", body = Tokens))
)]
pub async fn revoke(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    Deadline(deadline): Deadline,
    Json(RevokeToken { name }): Json<RevokeToken>,
) -> Result<Json<Tokens>, ApiError> {
    let view = commands::current_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    let Some(id) = view.state.access_tokens.named(&name) else {
        return Err(reject(ProblemCode::NoSuchToken, format!("no token is named {name:?}")));
    };
    let command = ClusterCommand::RevokeAccessToken(id);
    commands::submit(app.admin(), command, deadline).await.map_err(|error| app.rejection(error))?;
    commands::wait_until_visible(app.admin(), |state| !state.access_tokens.by_id.contains_key(&id))
        .await;
    let view = commands::newest_view(app.admin()).await.map_err(|error| app.rejection(error))?;
    Ok(Json(describe(&view.state)))
}

fn describe(state: &ClusterState) -> Tokens {
    let mut tokens: Vec<_> =
        state.access_tokens.by_id.iter().map(|(id, token)| info(*id, token)).collect();
    tokens.sort_by(|one, other| one.name.cmp(&other.name));
    Tokens { tokens }
}

fn info(id: AccessTokenId, token: &AccessToken) -> TokenInfo {
    TokenInfo {
        name: token.name.clone(),
        id: format!("{:016x}", id.0),
        scopes: describe_scopes(&token.scopes),
        expires_at_ms: token.expires_at_ms,
    }
}
