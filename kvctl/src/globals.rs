//! Flags common to all commands.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use comfy_table::Cell;
use kvapi::token::Token;
use kvapi::{Client, ClientCredentials, ClientOptions, Endpoint, Scheme, Security};

use kvinput::text::{read_pem, read_small};

use crate::credentials::Credentials;
use crate::exit::Failure;
use crate::input::parse_duration;
use crate::output::{self, Format};

const ENDPOINT_DEFAULT: &str = "http://127.0.0.1:7400";

/// Flags common to all commands.
#[derive(Clone, Debug, clap::Args)]
pub struct Globals {
    /// Comma-separated node addresses [default: the nodes in --credentials, or
    /// http://127.0.0.1:7400].
    #[arg(
        long,
        help_heading = "Global options",
        global = true,
        env = "KVCTL_ENDPOINTS",
        value_delimiter = ',',
        value_name = "URLS"
    )]
    pub endpoints: Vec<Endpoint>,
    /// Credentials directory of a secure cluster, created by `kvctl credentials init`.
    #[arg(
        long,
        help_heading = "Global options",
        global = true,
        env = "KVCTL_CREDENTIALS",
        value_name = "DIR"
    )]
    pub credentials: Option<PathBuf>,
    /// CA certificate file of a secure cluster; use it with a token.
    #[arg(
        long = "ca",
        help_heading = "Global options",
        global = true,
        env = "KVCTL_CA",
        value_name = "FILE"
    )]
    pub authority_file: Option<PathBuf>,
    /// File that contains an access token. Alternatively, set KVCTL_TOKEN to the token itself.
    #[arg(
        long,
        help_heading = "Global options",
        global = true,
        env = "KVCTL_TOKEN_FILE",
        value_name = "FILE"
    )]
    pub token_file: Option<PathBuf>,
    /// Client TLS settings and token, if the cluster is secure.
    #[arg(skip)]
    pub security: Option<Security>,
    /// The token that the flags or the environment name.
    #[arg(skip)]
    pub token: Option<Token>,
    /// Output format: table, wide (all columns), json, or csv (simulate only).
    #[arg(
        short = 'o',
        long = "output",
        help_heading = "Global options",
        global = true,
        value_enum,
        value_name = "FORMAT",
        hide_possible_values = true,
        default_value_t
    )]
    pub form: FormatArg,
    /// `form` reduced to table or JSON, the two formats that most commands support.
    #[arg(skip)]
    pub output: Format,
    /// Timeout for each request, including retries, such as 500ms, 5s or 2m.
    #[arg(
        long,
        help_heading = "Global options",
        global = true,
        default_value = "5s",
        value_parser = parse_duration,
        value_name = "DURATION"
    )]
    pub timeout: Duration,
}

/// The values of `--output`. Most commands support only table and JSON ([`Format`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum FormatArg {
    /// A table that fits the terminal.
    #[default]
    Table,
    /// A table with all columns.
    Wide,
    /// JSON.
    Json,
    /// CSV.
    Csv,
}

impl Globals {
    /// Whether tables show all columns, regardless of the terminal width.
    pub fn is_wide(&self) -> bool {
        self.form == FormatArg::Wide
    }

    /// Renders a table with as many columns as fit, or with all columns for `-o wide`.
    pub fn table(&self, columns: &[&str], rows: Vec<Vec<Cell>>) -> String {
        match self.is_wide() {
            true => output::whole_table(columns, rows),
            false => output::fitting_table(columns, rows, output::width()),
        }
    }

    /// Like `table`, but the last column is free text that may be truncated to fit.
    pub fn text_table(&self, columns: &[&str], rows: Vec<Vec<Cell>>) -> String {
        match self.is_wide() {
            true => output::whole_table(columns, rows),
            false => output::fitting_text_table(columns, rows, output::width()),
        }
    }

    /// Resolves the endpoints, the CA and the token from flags, environment variables and files.
    pub fn resolve_security(&mut self) -> Result<(), Failure> {
        let directory = self.credentials.as_deref().map(Credentials::at);
        if self.endpoints.is_empty() {
            self.endpoints = match &directory {
                Some(directory) => directory.endpoints()?,
                None => vec![ENDPOINT_DEFAULT.parse().expect("it is an address")],
            };
        }

        let ca_certificates = match (&self.authority_file, &directory) {
            (Some(file), _) => Some(read(file, read_pem)?),
            (None, Some(directory)) => Some(directory.ca_certificates()?),
            (None, None) => None,
        };
        let Some(ca_certificates) = ca_certificates else {
            return self.check_plain_http();
        };

        if let Some(open) = self.endpoint_with(Scheme::Http) {
            let message = format!("{open}: plain http cannot be used with --credentials or --ca");
            return Err(Failure::usage(message).with_hint("use https:// in --endpoints or KVCTL_ENDPOINTS, or omit both to use the nodes in --credentials"));
        }

        let endpoints = std::mem::take(&mut self.endpoints).into_iter();
        self.endpoints = endpoints.map(|endpoint| endpoint.with_scheme(Scheme::Https)).collect();

        let token = self.resolve_token(directory.as_ref())?;
        self.security = Some(security(&ca_certificates, token.as_deref(), None)?);
        self.token = token.and_then(|text| Token::parse(text.trim()));
        Ok(())
    }

    fn endpoint_with(&self, scheme: Scheme) -> Option<&Endpoint> {
        self.endpoints.iter().find(|endpoint| endpoint.scheme() == Some(scheme))
    }

    /// Rejects the flags that need TLS, when no CA is configured.
    fn check_plain_http(&self) -> Result<(), Failure> {
        match (self.endpoint_with(Scheme::Https), &self.token_file) {
            (Some(endpoint), _) => Err(Failure::usage(format!(
                "{endpoint}: https requires --credentials, or --ca with the CA certificate"
            ))),
            (None, Some(_)) => Err(Failure::usage(
                "--token-file requires https: pass the CA certificate with --ca",
            )),
            (None, None) => Ok(()),
        }
    }

    /// Reads the token from `--token-file`, `KVCTL_TOKEN` or the credentials, in that order.
    fn resolve_token(&self, directory: Option<&Credentials>) -> Result<Option<String>, Failure> {
        if let Some(file) = &self.token_file {
            let token = read(file, read_small)?;
            let is_token = token.trim().starts_with("rk_") && token.split_whitespace().count() == 1;
            if !is_token {
                return Err(Failure::usage(format!(
                    "invalid token in {}: expected only `rk_<id>_<secret>`, without quotes or other text",
                    file.display()
                )));
            }
            return Ok(Some(token));
        }

        let variable = std::env::var("KVCTL_TOKEN").ok().filter(|token| !token.is_empty());
        match (variable, directory) {
            (Some(token), _) => Ok(Some(token)),
            (None, Some(directory)) => directory.admin_token(),
            (None, None) => Ok(None),
        }
    }

    /// Returns these options for another cluster, given as node addresses or as a credentials
    /// directory.
    pub fn of_cluster(&self, name: &str) -> Result<Self, Failure> {
        let directory = Credentials::at(Path::new(name));
        let (endpoints, security) = match directory.exist() {
            true => (directory.endpoints()?, Some(directory.security()?)),
            false => {
                let endpoints = Endpoint::parse_list(name);
                (endpoints.map_err(|error| Failure::usage(error.to_string()))?, None)
            }
        };
        if let Some(secure) = endpoints.iter().find(|it| it.scheme() == Some(Scheme::Https))
            && security.is_none()
        {
            let message = format!(
                "{secure}: for a secure cluster, pass its credentials directory instead of \
                     an address"
            );
            return Err(Failure::usage(message));
        }
        Ok(Self { endpoints, security, ..self.clone() })
    }

    /// Returns client options with `--timeout` as the deadline.
    pub fn options(&self) -> ClientOptions {
        self.options_within(self.timeout)
    }

    /// Returns client options with the given deadline.
    pub fn options_within(&self, deadline: Duration) -> ClientOptions {
        ClientOptions { deadline, security: self.security.clone(), ..ClientOptions::default() }
    }

    /// Returns a client for the endpoints. It has not fetched the ring yet.
    pub fn client(&self) -> Client {
        Client::new(&self.endpoints, self.options())
    }

    /// Like [`Globals::client`], for a command with `--bypass-closure`.
    pub fn reader(&self, bypasses_closure: bool) -> Client {
        if bypasses_closure { self.client().bypassing_closure() } else { self.client() }
    }

    /// Like `client`, but authenticates with an operator certificate instead of a token if the
    /// credentials include the CA key.
    pub fn operator_client(&self) -> Result<Client, Failure> {
        let directory = self.credentials.as_deref().map(Credentials::at);
        let Some(directory) = directory else { return Ok(self.client()) };
        let Some((certificate, key)) = directory.for_operator()? else { return Ok(self.client()) };
        let certificate = Some((certificate.as_bytes(), key.as_bytes()));
        let security = security(&directory.ca_certificates()?, None, certificate)?;
        let options = ClientOptions { security: Some(security), ..self.options() };
        Ok(Client::new(&self.endpoints, options))
    }
}

fn security(
    ca_certificates: &str,
    token: Option<&str>,
    certificate: Option<(&[u8], &[u8])>,
) -> Result<Security, Failure> {
    let ca_certificates = ca_certificates.as_bytes();
    let result =
        Security::new(&ClientCredentials { authorities: ca_certificates, token, certificate });
    result.map_err(|error| Failure::usage(error.to_string()))
}

fn read(file: &Path, decode: fn(File) -> io::Result<String>) -> Result<String, Failure> {
    let text = File::open(file).and_then(decode);
    text.map_err(|error| Failure::usage(format!("cannot read {}: {error}", file.display())))
}
