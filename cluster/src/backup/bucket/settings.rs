//! Builds the S3 client from the process's `AWS_` variables.
//!
//! Invariant: no error repeats the value of a credential or of an endpoint.

use super::transport::Connector;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, S3ConditionalPut};
use object_store::{BackoffConfig, ClientConfigKey, RetryConfig};
use rustls::RootCertStore;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";
const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const KMS_KEY: &str = "AWS_SSE_KMS_KEY_ID";
const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";
/// The retries outlast some seconds of throttling or of a lost connection, and one request that times out.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(250), max_backoff: Duration::from_secs(4), base: 3.0 },
    max_retries: 8,
    retry_timeout: Duration::from_secs(45),
};

/// Clients of one bucket, which share their credentials.
#[derive(Clone)]
pub(super) struct Stores {
    /// Sends no checksums.
    pub(super) plain: AmazonS3,
    /// Sends a checksum with each upload.
    pub(super) checked: AmazonS3,
    /// Sends checksums that do not match the uploads, and repeats no request.
    pub(super) damaging: AmazonS3,
}

pub(super) fn stores(bucket: &str) -> io::Result<Stores> {
    let variables = std::env::vars_os();
    let variables = variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let invalid = |problem: String| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("invalid S3 settings in the environment: {problem}"))
    };
    let builder = parse(variables.filter(|(name, _)| name != CHECKSUM)).map_err(invalid)?;
    let roots = Arc::new(trusted_roots(&builder).map_err(invalid)?);
    let connector = |damages| Connector { roots: Arc::clone(&roots), damages };
    let build = |builder: AmazonS3Builder| builder.build().map_err(|error| invalid(error.to_string()));
    let builder = builder.with_bucket_name(bucket).with_http_connector(connector(false)).with_retry(RETRIES);
    let builder = builder.with_conditional_put(S3ConditionalPut::ETagMatch).with_disable_bulk_delete(true);
    let plain = build(builder.clone())?;
    // The signature needs SHA-256 anyway, so that checksum costs nothing.
    let algorithm = std::env::var(CHECKSUM).ok().filter(|name| !name.is_empty()).unwrap_or_else(|| "sha256".to_owned());
    let builder = builder.with_credentials(Arc::clone(plain.credentials())).with_config(Setting::Checksum, algorithm);
    let checked = build(builder.clone())?;
    let damaging =
        build(builder.with_http_connector(connector(true)).with_retry(RetryConfig { max_retries: 0, ..RETRIES }))?;
    Ok(Stores { plain, checked, damaging })
}

fn parse(variables: impl Iterator<Item = (String, String)>) -> Result<AmazonS3Builder, String> {
    let mut variables =
        BTreeMap::from_iter(variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()));
    settle_encryption(&mut variables)?;
    let (mut builder, mut allows_metadata) = (AmazonS3Builder::new(), false);
    for (name, value) in variables {
        allows_metadata |= name == "AWS_EC2_METADATA_DISABLED" && value == "false";
        let Ok(setting) = name.to_ascii_lowercase().parse() else { continue };
        // The library panics on a value that does not fit into a header or a URL.
        let is_endpoint = matches!(setting, Setting::Endpoint | Setting::S3Endpoint);
        let is_credential = matches!(setting, Setting::AccessKeyId | Setting::SecretAccessKey | Setting::Token);
        let is_word = is_endpoint || is_credential || matches!(setting, Setting::Region | Setting::DefaultRegion);
        if is_word && !value.chars().all(|c| c.is_ascii_graphic()) {
            return Err(format!("{name} has a space, a line break or another invalid character"));
        } else if is_endpoint && !is_plain_url(&value) {
            return Err(format!("{name} must have the form https://host[:port], without credentials"));
        }
        builder = builder.with_config(setting, value);
    }
    let value = |setting| builder.get_config_value(&setting);
    let has = |setting| value(setting).is_some();
    // Otherwise the library asks the instance's metadata service, which only times out on most machines.
    let has_credentials = has(Setting::AccessKeyId)
        || (has(Setting::WebIdentityTokenFile) && has(Setting::RoleArn))
        || has(Setting::ContainerCredentialsRelativeUri)
        || (has(Setting::ContainerCredentialsFullUri) && has(Setting::ContainerAuthorizationTokenFile));
    if !has_credentials && !allows_metadata {
        return Err("the process that uses the bucket has no credentials; set AWS_ACCESS_KEY_ID and \
                    AWS_SECRET_ACCESS_KEY there, or AWS_EC2_METADATA_DISABLED=false for the role of its instance"
            .to_owned());
    }
    if is_http(&builder) && !is_true(value(Setting::Client(ClientConfigKey::AllowHttp))) {
        return Err("the endpoint is not encrypted; use https, or set AWS_ALLOW_HTTP=true".to_owned());
    }
    Ok(builder)
}

/// The library ignores a key that does not fit the kind of encryption, and its own error lists invalid kinds.
fn settle_encryption(variables: &mut BTreeMap<String, String>) -> Result<(), String> {
    let has_kms_key = variables.contains_key(KMS_KEY);
    let has_customer_key = variables.contains_key(CUSTOMER_KEY);
    if has_kms_key {
        variables.entry(ENCRYPTION.to_owned()).or_insert_with(|| "aws:kms".to_owned());
    }
    match variables.get(ENCRYPTION).map(String::as_str) {
        Some(kind) if !["AES256", "aws:kms", "aws:kms:dsse", "sse-c"].contains(&kind) => {
            Err(format!("{ENCRYPTION} must be AES256, aws:kms, aws:kms:dsse or sse-c"))
        }
        Some("AES256" | "sse-c") if has_kms_key => {
            Err(format!("{KMS_KEY} needs {ENCRYPTION} to be aws:kms, aws:kms:dsse or unset"))
        }
        kind if has_customer_key != (kind == Some("sse-c")) => {
            Err(format!("{CUSTOMER_KEY} and {ENCRYPTION}=sse-c need each other"))
        }
        _ => Ok(()),
    }
}

/// The CAs of the system, or of `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.
fn trusted_roots(builder: &AmazonS3Builder) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if !roots.is_empty() || is_http(builder) {
        return Ok(roots);
    }
    Err(match ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().find(|name| std::env::var_os(name).is_some()) {
        Some(name) => format!("{name} names no readable CA certificate in the PEM format"),
        None => "the system has no CA certificates; install them (the package is usually `ca-certificates`), or set \
                 SSL_CERT_FILE"
            .to_owned(),
    })
}

fn is_http(builder: &AmazonS3Builder) -> bool {
    let value = |setting| builder.get_config_value(&setting);
    value(Setting::S3Endpoint).or(value(Setting::Endpoint)).is_some_and(|url| url.starts_with("http:"))
}

fn is_plain_url(text: &str) -> bool {
    let has_scheme = text.starts_with("https://") || text.starts_with("http://");
    has_scheme && !text.contains(['@', '?', '#']) && reqwest::Url::parse(text).is_ok()
}

fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=hidden,AWS_SECRET_ACCESS_KEY=hidden";

    fn refusal(variables: &str) -> Option<String> {
        let pairs = variables.split(',').filter_map(|pair| pair.split_once('='));
        parse(pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))).err()
    }

    #[test]
    fn the_role_of_the_instance_is_used_only_on_request() {
        for variables in ["", "AWS_ACCESS_KEY_ID=", "AWS_ROLE_ARN=role", "AWS_EC2_METADATA_DISABLED=true"] {
            assert!(refusal(variables).is_some_and(|text| text.contains("no credentials")), "{variables}");
        }
        for variables in [KEYS, "AWS_ROLE_ARN=role,AWS_WEB_IDENTITY_TOKEN_FILE=file", "AWS_EC2_METADATA_DISABLED=false"]
        {
            assert_eq!(refusal(variables), None, "{variables}");
        }
    }

    #[test]
    fn an_invalid_setting_is_named_without_its_value() {
        for (setting, name) in [
            ("AWS_SESSION_TOKEN=hidden\n", "AWS_SESSION_TOKEN"),
            ("AWS_ENDPOINT_URL=https://id:hidden@localhost", "AWS_ENDPOINT_URL"),
            ("AWS_ENDPOINT_URL_S3=hidden:9000", "AWS_ENDPOINT_URL_S3"),
            ("AWS_ENDPOINT_URL=http://hidden", "AWS_ALLOW_HTTP"),
        ] {
            let text = refusal(&format!("{KEYS},{setting}")).expect(setting);
            assert!(text.contains(name) && !text.contains("hidden"), "{text}");
        }
    }
}
