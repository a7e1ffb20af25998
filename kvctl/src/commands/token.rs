//! `kvctl token`: manages access tokens.

use std::path::{Path, PathBuf};
use std::time::Duration;

use comfy_table::Cell;
use kvapi::access::{ACCESS_PATH, AccessReport, CurrentAccess, DeclareAccessRequest};
use kvapi::token::{
    CreateToken, CreatedToken, ListedToken, REVOKE_TOKEN_PATH, RevokeToken, Scopes, TOKENS_PATH,
    Token, TokenInfo, TokenList, Tokens,
};
use kvapi::{Client, ProblemCode};
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{self, parse_duration};
use crate::output::{self, Format, note, utc};

/// Arguments of `token`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a token and print it; the token cannot be shown again.
    Create {
        /// Name of the token.
        name: String,
        #[command(flatten)]
        allowed: ScopeArgs,
        /// Lifetime of the token, such as 90d [default: no expiry].
        #[arg(long = "ttl", value_parser = parse_duration, value_name = "DURATION")]
        expires: Option<Duration>,
    },
    /// List the tokens.
    Ls,
    /// Replace a token's scopes; its secret and its expiry stay the same.
    Update {
        /// Name of the token.
        name: String,
        #[command(flatten)]
        allowed: ScopeArgs,
    },
    /// Revoke a token.
    Revoke {
        /// Name of the token.
        name: String,
    },
    /// Print a new token without a cluster; it works once `kvctl apply` has declared its fingerprint.
    Generate,
    /// Print a token's fingerprint, which is not secret, for the file of `kvctl apply`.
    Fingerprint {
        /// File that contains the token, or - for standard input.
        file: PathBuf,
    },
}

/// The scopes of a token.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct ScopeArgs {
    /// Allow reading keys with this prefix ('' for all keys); can be repeated.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow writing keys with this prefix ('' for all keys); can be repeated.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow reading /metrics.
    #[arg(long)]
    metrics: bool,
    /// Allow viewing the cluster status, plans and settings.
    #[arg(long)]
    view: bool,
    /// Allow all operations.
    #[arg(long)]
    admin: bool,
}

impl From<ScopeArgs> for Scopes {
    fn from(ScopeArgs { read, write, metrics, view, admin }: ScopeArgs) -> Self {
        Self { read, write, metrics, view, admin }
    }
}

pub async fn run(globals: &Globals, Args { command }: Args) -> Result<(), Failure> {
    // The holder of the CA key can always manage tokens, and so is never locked out.
    let client = || globals.operator_client();
    match command {
        Command::Create { name, allowed, expires } => {
            let millis = |it: Duration| u64::try_from(it.as_millis()).unwrap_or(u64::MAX);
            let request =
                CreateToken { name, scopes: allowed.into(), valid_ms: expires.map(millis) };
            create(globals, &client()?, &request).await
        }
        Command::Ls => list(globals, &client()?.ask(TOKENS_PATH).await?),
        Command::Update { name, allowed } => {
            update(globals, &client()?, &name, allowed.into()).await
        }
        Command::Revoke { name } => revoke(globals, &client()?, name).await,
        Command::Generate => generate(globals),
        Command::Fingerprint { file } => print_fingerprint(globals, &file),
    }
}

async fn create(globals: &Globals, client: &Client, request: &CreateToken) -> Result<(), Failure> {
    output::make_stdout_private()?;
    let created: CreatedToken = client.order(TOKENS_PATH, request).await?;

    if globals.output == Format::Json {
        return output::json(&created);
    }
    note("Save this token now; it cannot be shown again:");
    output::text(&format!("{}\n", created.token))
}

fn generate(globals: &Globals) -> Result<(), Failure> {
    output::make_stdout_private()?;
    let token = Token::new(rand::random(), rand::random());

    if globals.output == Format::Json {
        return output::json(&json!({"token": token.reveal(), "fingerprint": token.fingerprint()}));
    }
    note(&format!("Declare this token with:\nfingerprint = \"{}\"", token.fingerprint()));
    output::text(&format!("{}\n", token.reveal()))
}

fn print_fingerprint(globals: &Globals, file: &Path) -> Result<(), Failure> {
    // An error would repeat the argument.
    if file.to_str().and_then(Token::parse).is_some() {
        return Err(Failure::usage(
            "expected the file that contains the token, not the token itself",
        ));
    }

    let (source, _) = input::open(file)?;
    let text = kvinput::text::read_small(source).map_err(|error| input::unreadable(file, error))?;
    let token = Token::parse(text.trim()).ok_or_else(|| {
        let name = input::name_of(file);
        Failure::usage(format!("invalid token in {name}: expected only `rk_<id>_<secret>`"))
    })?;

    match globals.output {
        Format::Json => output::json(&json!({"fingerprint": token.fingerprint()})),
        Format::Table => output::text(&format!("{}\n", token.fingerprint())),
    }
}

async fn update(
    globals: &Globals,
    client: &Client,
    name: &str,
    scopes: Scopes,
) -> Result<(), Failure> {
    let current = match client.ask::<CurrentAccess>(ACCESS_PATH).await {
        Err(error) if error.problem().is_some_and(|it| it.code == ProblemCode::NoSuchRoute) => {
            let failure = Failure::usage("the node's release cannot change a token's scopes");
            return Err(failure.with_hint("upgrade all nodes, and run `kvctl upgrade finish`"));
        }
        current => current?,
    };
    let mut found =
        current.list.tokens.into_iter().find(|token| token.name == name).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("no token is named {name:?}"))
                .with_hint("kvctl token ls")
        })?;

    found.scopes = scopes;
    let mut request = DeclareAccessRequest::default();
    request.tokens = Some(vec![found]);
    client.order::<AccessReport>(ACCESS_PATH, &request).await?;
    print(globals, &client.ask(TOKENS_PATH).await?)
}

async fn revoke(globals: &Globals, client: &Client, name: String) -> Result<(), Failure> {
    let (before, clock): (Tokens, _) = tokio::try_join!(client.ask(TOKENS_PATH), client.clock())?;
    let is_admin = |it: &TokenInfo| {
        it.scopes.admin && it.expires_at_ms.is_none_or(|at_ms| at_ms > clock.now_ms())
    };
    let after: Tokens = client.order(REVOKE_TOKEN_PATH, &RevokeToken { name }).await?;
    if before.tokens.iter().any(is_admin) && !after.tokens.iter().any(is_admin) {
        note(
            "warning: that was the only admin token. To create another, put ca.key into the credentials directory, and run \
             `kvctl --credentials DIR token create NAME --admin`",
        );
    }
    print(globals, &after)
}

fn list(globals: &Globals, list: &TokenList) -> Result<(), Failure> {
    if globals.output == Format::Json {
        return output::json(list);
    }
    if list.tokens.is_empty() {
        return output::text("no tokens\n");
    }

    print(
        globals,
        &Tokens { tokens: list.tokens.iter().map(|token| token.info.clone()).collect() },
    )?;

    let row_of_use = |token: &ListedToken| {
        let last_used = token
            .idle_ms
            .map_or("unknown".to_owned(), |millis| format!("{} ago", output::span(millis)));
        let rate = token.requests_per_second.map_or("-".to_owned(), output::rate);

        vec![Cell::new(&token.info.name), Cell::new(last_used), Cell::new(rate)]
    };
    let rows = list.tokens.iter().map(row_of_use).collect();
    output::text(&format!(
        "\n{}",
        globals.table(&["name", "last used", "requests per second"], rows)
    ))?;

    if !list.silent.is_empty() {
        note(&format!("no response from {}: tokens may be in use there", list.silent.join(", ")));
    } else if let Some(millis) = list.observed_ms {
        note(&format!(
            "All uses in the last {} are known. A node forgets them when it restarts or leaves.",
            output::span(millis)
        ));
    }
    Ok(())
}

fn print(globals: &Globals, tokens: &Tokens) -> Result<(), Failure> {
    if globals.output == Format::Json {
        return output::json(tokens);
    }
    if tokens.tokens.is_empty() {
        return output::text("no tokens\n");
    }
    let rows = tokens.tokens.iter().map(row).collect();
    output::text(&output::sentence_table(&["name", "id", "expires", "scopes"], rows))
}

fn row(token: &TokenInfo) -> Vec<Cell> {
    let expires = token.expires_at_ms.map_or("never".to_owned(), utc);
    vec![Cell::new(&token.name), Cell::new(&token.id), Cell::new(expires), Cell::new(&token.scopes)]
}
