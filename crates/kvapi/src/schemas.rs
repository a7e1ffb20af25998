//! String formats shared by several endpoints. They appear only in the OpenAPI description and
//! parse nothing.

use utoipa::ToSchema;

/// The name of a node or a token.
#[derive(Debug, ToSchema)]
#[schema(pattern = "^[A-Za-z0-9._-]+$", min_length = 1, max_length = 64)]
pub struct Name(pub String);

/// A token's ID, in hexadecimal.
#[derive(Debug, ToSchema)]
#[schema(pattern = "^[0-9a-f]{16}$")]
pub struct TokenId(pub String);

/// A token's ID and the SHA-256 of its secret, in hexadecimal and separated by a space.
#[derive(Debug, ToSchema)]
#[schema(pattern = "^[0-9a-f]{16} [0-9a-f]{64}$")]
pub struct Fingerprint(pub String);

/// A cluster's ID.
#[derive(Debug, ToSchema)]
#[schema(pattern = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")]
pub struct ClusterId(pub String);

/// Bytes in standard or URL-safe base64, with or without padding. A space is read as `+`.
#[derive(Debug, ToSchema)]
#[schema(pattern = "^([A-Za-z0-9+/_ -]{4})*\
    ([A-Za-z0-9+/_ -][AQgw]={0,2}|[A-Za-z0-9+/_ -]{2}[AEIMQUYcgkosw048]=?)?$")]
pub struct Base64(pub String);

/// Seconds from 0.001 to ten years, `@` followed by a time in Unix milliseconds, or a keyword that
/// the endpoint accepts.
#[derive(Debug, ToSchema)]
#[schema(pattern = r"^([0-9]+\.?[0-9]*|\.[0-9]+|@[0-9]+|keep|none)$")]
pub struct TimeToLive(pub String);

/// A version in double quotes, as in an `ETag`, or `*` for any.
#[derive(Debug, ToSchema)]
#[schema(pattern = r#"^(\*|(W/)?"(0|[1-9][0-9]{0,19})")$"#)]
pub struct VersionTag(pub String);

/// Versions in double quotes, separated by commas, or `*` for any.
#[derive(Debug, ToSchema)]
#[schema(pattern = r#"^(\*|(W/)?"[ -+\--~]*")( *, *(\*|(W/)?"[ -+\--~]*"))*$"#)]
pub struct VersionTags(pub String);
