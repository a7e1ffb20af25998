//! Per-connection client state: the identity, the name, the protocol version and the selected
//! database.

use std::net::SocketAddr;

use bytes::Bytes;
use kvapi::ProblemCode;
use kvapi::token::Token;
use kvcore::cluster::AccessTokenId;
use kvredis::info::KeyCounts;
use kvredis::{Database, Protocol, REDIS_VERSION, Reply, call};

use super::client::Client;
use super::errors::{NOAUTH, api_error_reply};
use super::keyspace::count_keys;
use super::multi::Multi;
use super::serve::RedisServer;
use crate::frontend::auth::{Caller, token_not_installed_yet, unverifiable_token};
use crate::frontend::state::Frontend;
use crate::tls::{ConnectionSecurity, Credentials};

const WRONGPASS: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const NO_PASSWORD: &str = "AUTH <password> called without any password configured for the \
    default user. Are you sure your configuration is correct?";
const NOAUTH_HELLO: &str = "NOAUTH HELLO must be called with the client already \
    authenticated, otherwise the HELLO AUTH <user> <pass> option can be used to authenticate the \
    client and select the RESP protocol version at the same time";
/// The user name that `AUTH` with only a password implies.
const DEFAULT_USER: &str = "default";

#[derive(Debug)]
pub struct Session {
    id: i64,
    pub address: Option<SocketAddr>,
    /// The address that the client connected to.
    local: Option<SocketAddr>,
    entrance: ConnectionSecurity,
    token: Option<Token>,
    name: Bytes,
    /// The RESP version of replies.
    pub protocol: Protocol,
    /// The selected database.
    pub database: Database,
    /// The open transaction and the watched keys.
    pub multi: Multi,
}

impl Session {
    pub fn new(
        id: i64,
        address: Option<SocketAddr>,
        local: Option<SocketAddr>,
        entrance: ConnectionSecurity,
    ) -> Self {
        let (token, name, protocol, database, multi) = Default::default();
        Self { id, address, local, entrance, token, name, protocol, database, multi }
    }

    /// Resolves the client's current identity. Its token may have been changed or revoked, or may
    /// have expired.
    pub fn caller(&self, frontend: &Frontend) -> Caller {
        match (self.entrance, &self.token) {
            (ConnectionSecurity::Open, _) => Caller::Unrestricted,
            (ConnectionSecurity::Operator, _) => Caller::Operator,
            (ConnectionSecurity::Encrypted, Some(token)) => {
                Caller::lookup_local(frontend, token).ok().flatten().unwrap_or_default()
            }
            (ConnectionSecurity::Encrypted, None) | (ConnectionSecurity::Unencrypted, _) => {
                Caller::Anonymous
            }
        }
    }

    /// Executes a command on the connection or the node.
    pub async fn execute(
        &mut self,
        server: &RedisServer,
        call: call::Session,
    ) -> Result<Reply, Reply> {
        let frontend = &*server.frontend;
        match call {
            call::Session::Hello { protocol, credentials, name } => {
                if let Some((user, password)) = credentials {
                    self.authenticate(frontend, Some(&user), &password).await?;
                }
                if let Some(name) = name {
                    self.name = name;
                }
                if matches!(self.caller(frontend), Caller::Anonymous) {
                    return Err(Reply::Error(NOAUTH_HELLO.to_owned()));
                }

                self.protocol = protocol.unwrap_or(self.protocol);
                Ok(self.hello())
            }
            call::Session::Authenticate { user, password } => {
                if user.is_none() && frontend.credentials().is_none() {
                    return Err(Reply::error(NO_PASSWORD));
                }
                self.authenticate(frontend, user.as_ref(), &password).await?;
                Ok(Reply::OK)
            }
            call::Session::Id => Ok(Reply::Number(self.id)),
            call::Session::Name if self.name.is_empty() => Ok(Reply::Null),
            call::Session::Name => Ok(Reply::Bulk(self.name.clone())),
            call::Session::SetName(name) => {
                self.name = name;
                Ok(Reply::OK)
            }
            call::Session::ClientInfo => Ok(self.client_info()),
            call::Session::Reset => {
                *self = Self::new(self.id, self.address, self.local, self.entrance);
                Ok(Reply::status("RESET"))
            }
            call::Session::Select(database) => {
                self.database = require_enabled(server, database)?;
                Ok(Reply::OK)
            }
            call::Session::Info(sections) => {
                let counts = match KeyCounts::are_requested(&sections) {
                    true => match count_keys(Client::new(server, &self.caller(frontend))).await {
                        Err(error) if sections.len() == 1 => return Err(error),
                        // Omit the key counts. The other sections do not depend on any partition.
                        counts => counts.ok(),
                    },
                    false => None,
                };
                Ok(server.server_info(self.local).info(&sections, counts.as_ref()))
            }
            call::Session::ConfigGet(names) => {
                Ok(server.server_info(self.local).config_get(&names))
            }
            call::Session::Cluster(_) if server.options.rejects_cluster => {
                Err(Reply::error("This instance has cluster support disabled"))
            }
            call::Session::Cluster(query) => Ok(server.server_info(self.local).cluster(query)),
            // The connection closes after the reply.
            call::Session::Quit => Ok(Reply::OK),
        }
    }

    fn hello(&self) -> Reply {
        let fields = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Number(self.protocol.number())),
            ("id", Reply::Number(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Reply::Map(fields.into_iter().map(|(name, value)| (Reply::text(name), value)).collect())
    }

    fn client_info(&self) -> Reply {
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        let id = self.id;
        let protocol = self.protocol.number();
        let name = String::from_utf8_lossy(&self.name);
        let database = self.database.number();
        Reply::Text(format!("id={id} addr={address} name={name} db={database} resp={protocol}\n"))
    }

    /// Authenticates the client with an access token.
    async fn authenticate(
        &mut self,
        frontend: &Frontend,
        user: Option<&Bytes>,
        password: &Bytes,
    ) -> Result<(), Reply> {
        let wrong = || Reply::Error(WRONGPASS.to_owned());
        if frontend.credentials().is_none() {
            // As in a Redis without a password: only the default user exists, and any password fits.
            let is_default = user.is_none_or(|user| user == DEFAULT_USER);
            return if is_default { Ok(()) } else { Err(wrong()) };
        }

        match self.entrance {
            ConnectionSecurity::Encrypted => {}
            ConnectionSecurity::Unencrypted => return Err(Reply::Error(NOAUTH.to_owned())),
            // As over HTTP, a client that already has full access needs no token.
            ConnectionSecurity::Open | ConnectionSecurity::Operator => return Ok(()),
        }

        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).ok();
        let user = user.map_or_else(|| Some(DEFAULT_USER.to_owned()), text);
        let (user, password) = user.zip(text(password)).ok_or_else(wrong)?;

        let token = match token_of(&user, &password) {
            Some(token) => Some(token),
            None if user == DEFAULT_USER => token_by_secret(frontend, &password).await?,
            None => None,
        };
        if let Some(token) = token {
            match Caller::of_token(frontend, &token).await {
                Ok(_) => {
                    self.token = Some(token);
                    return Ok(());
                }
                Err(error) if error.code != ProblemCode::Unauthenticated => {
                    return Err(api_error_reply(error));
                }
                Err(_) => {}
            }
        }
        Err(token_not_installed_yet(frontend).await.map_or_else(wrong, api_error_reply))
    }
}

/// Checks that a database can be selected.
pub fn require_enabled(server: &RedisServer, database: Database) -> Result<Database, Reply> {
    if database == Database::ZERO || server.has_databases() {
        return Ok(database);
    }
    Err(Reply::error(
        "DB index is out of range: enable the databases 1 to 15 with `kvctl settings --enable-redis-databases`",
    ))
}

/// Parses a token from a user name (its ID) and a password (its secret). The password may also be
/// the whole token.
fn token_of(user: &str, password: &str) -> Option<Token> {
    let id = user.strip_prefix("rk_").unwrap_or(user);
    match Token::parse(password) {
        Some(token) => {
            let id_matches = u64::from_str_radix(id, 16).is_ok_and(|id| id == token.id);
            (user == DEFAULT_USER || id_matches).then_some(token)
        }
        None => Token::parse(&format!("rk_{id}_{password}")),
    }
}

/// Finds a token by its secret alone. On a miss, waits for the view to catch up, because the token
/// may have just been created.
async fn token_by_secret(frontend: &Frontend, secret: &str) -> Result<Option<Token>, Reply> {
    let with_id = |AccessTokenId(id)| Token::parse(&format!("rk_{id:016x}_{secret}"));
    let Some(hash) = with_id(AccessTokenId(0)).map(|token| token.hash()) else { return Ok(None) };
    let find = || {
        let view = frontend.service().view();
        let tokens = view.as_ref().map(|view| &view.state.access_tokens.by_id);
        let known = tokens.into_iter().flatten().find(|(_, token)| token.hash == hash);
        let first = || frontend.credentials().and_then(Credentials::first_token);
        known.map(|(id, _)| *id).or_else(|| Some(first().filter(|(_, it)| *it == hash)?.0))
    };
    if let Some(id) = find() {
        return Ok(with_id(id));
    }

    let is_verified = frontend.refresh_view().await;
    match find() {
        None if !is_verified => Err(api_error_reply(unverifiable_token())),
        id => Ok(id.and_then(with_id)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_accepted_whole_or_as_id_and_secret() {
        let token = Token::new(0xabc, [7; 32]);
        let whole = token.reveal();
        let (id, secret) = whole.strip_prefix("rk_").unwrap().split_once('_').unwrap();
        let with_prefix = format!("rk_{id}");
        let pairs =
            [(id, secret), (DEFAULT_USER, &whole[..]), (id, &whole), (&with_prefix, secret)];
        for (user, password) in pairs {
            assert_eq!(token_of(user, password), Some(token.clone()), "{user}");
        }
        assert_eq!(token_of("0000000000000abd", &whole), None);
        assert_eq!(token_of(DEFAULT_USER, secret), None);
    }
}
