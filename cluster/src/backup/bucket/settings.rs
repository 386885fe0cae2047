//! Builds the S3 client from the process's `AWS_` variables.
//!
//! Invariant: no error repeats the value of a credential or of an endpoint.

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, S3ConditionalPut};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Rides out some seconds of throttling or of a lost connection, and one request that times out.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(250), max_backoff: Duration::from_secs(4), base: 3.0 },
    max_retries: 8,
    retry_timeout: Duration::from_secs(45),
};

pub(super) fn store(bucket: &str) -> io::Result<AmazonS3> {
    let variables = std::env::vars_os();
    let variables = variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let invalid = |problem: String| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("invalid S3 settings in the environment: {problem}"))
    };
    let builder = parse(variables).map_err(invalid)?.with_bucket_name(bucket).with_http_connector(Connector);
    let builder = builder.with_conditional_put(S3ConditionalPut::ETagMatch).with_disable_bulk_delete(true);
    builder.with_retry(RETRIES).build().map_err(|error| invalid(error.to_string()))
}

fn parse(variables: impl Iterator<Item = (String, String)>) -> Result<AmazonS3Builder, String> {
    let (mut builder, mut allows_metadata) = (AmazonS3Builder::new(), false);
    for (name, value) in variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()) {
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
    let is_http = value(Setting::S3Endpoint).or(value(Setting::Endpoint)).is_some_and(|url| url.starts_with("http:"));
    if is_http && !is_true(value(Setting::Client(ClientConfigKey::AllowHttp))) {
        return Err("the endpoint is not encrypted; use https, or set AWS_ALLOW_HTTP=true".to_owned());
    }
    Ok(builder)
}

fn is_plain_url(text: &str) -> bool {
    let has_scheme = text.starts_with("https://") || text.starts_with("http://");
    has_scheme && !text.contains(['@', '?', '#']) && reqwest::Url::parse(text).is_ok()
}

fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// The library's own connector needs a default cryptography provider for the process, which is the application's to
/// choose.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        http_client(options).map(HttpClient::new).map_err(|source| object_store::Error::Generic { store: "S3", source })
    }
}

fn http_client(options: &ClientOptions) -> Result<reqwest::Client, Box<dyn Error + Send + Sync>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[allow(deprecated, reason = "ring has no post-quantum key exchange; docs/operate/security.md says so")]
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let timeout = options.get_config_value(&ClientConfigKey::Timeout).unwrap_or_default();
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(
            tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth(),
        )
        .https_only(!is_true(options.get_config_value(&ClientConfigKey::AllowHttp)))
        .http1_only()
        // A redirect would take the session token to another host.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(humantime::parse_duration(&timeout).map_err(|error| format!("AWS_TIMEOUT: {error}"))?);
    // Another crate may enable these, and they hide the size of an object.
    Ok(client.no_gzip().no_brotli().no_zstd().no_deflate().build()?)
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
