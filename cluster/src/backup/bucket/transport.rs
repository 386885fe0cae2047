//! Sends the S3 client's HTTP requests, and has the client repeat what Amazon's SDKs repeat.
//!
//! By itself the client repeats no reply with the status 400, no reply whose body breaks off, and no conditional write
//! or deletion that times out. It does repeat every request that fails with [`HttpErrorKind::Request`].
//!
//! Invariant: every request of a backup is safe to repeat.

use super::failure::{Refusal, is_of_certificate};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Method;
use rustls::RootCertStore;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTP connector with its own TLS configuration. The connector of `object_store` needs a process-wide default
/// cryptography provider, which only the application should choose.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) roots: Arc<RootCertStore>,
    /// Whether to replace the body of each upload after it is signed, which tests the store's checks.
    pub(super) damages: bool,
}

#[derive(Debug)]
struct Transport {
    client: HttpClient,
    damages: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.client(options).map_err(|source| object_store::Error::Generic { store: "S3", source })?;
        Ok(HttpClient::new(Transport { client: HttpClient::new(client), damages: self.damages }))
    }
}

impl Connector {
    fn client(&self, options: &ClientOptions) -> Result<reqwest::Client, Box<dyn Error + Send + Sync>> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange; docs/operate/security.md says so")]
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(Arc::clone(&self.roots));
        let timeout = options.get_config_value(&ClientConfigKey::Timeout).unwrap_or_default();
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .https_only(!allows_http.is_some_and(|value| value.eq_ignore_ascii_case("true")))
            .http1_only()
            // A redirect would take the session token to another host.
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(humantime::parse_duration(&timeout).map_err(|error| format!("AWS_TIMEOUT: {error}"))?);
        // Another crate may enable these decompressors, which hide the size of an object.
        Ok(client.no_gzip().no_brotli().no_zstd().no_deflate().build()?)
    }
}

impl HttpService for Transport {
    fn call<'a: 'f, 'f>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'f>> {
        Box::pin(self.send(request))
    }
}

impl Transport {
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if self.damages && request.method() == Method::PUT {
            *request.body_mut() = vec![0; request.body().content_length()].into();
        }
        let is_download = request.method() == Method::GET && request.uri().query().is_none();
        let response = self.client.execute(request).await.map_err(classify)?;
        let status = response.status();
        if is_download && status.is_success() {
            // Do not buffer the body of a download: the S3 client resumes an interrupted download by itself.
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await.map_err(classify)?;
        if !status.is_success() {
            let refusal = Refusal::new(Some(status.as_u16()), &String::from_utf8_lossy(&body));
            if refusal.is_transient() {
                return Err(HttpError::new(HttpErrorKind::Request, refusal));
            } else if refusal.is_redirect() {
                // Return the redirect as an error, because the S3 client would otherwise discard its HTTP status.
                return Err(HttpError::new(HttpErrorKind::InvalidRequest, refusal));
            }
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

/// Marks a connection error as retryable, unless a retry would meet the same error.
fn classify(error: HttpError) -> HttpError {
    let is_final = error.kind() == HttpErrorKind::InvalidRequest || is_of_certificate(&error);
    HttpError::new(if is_final { HttpErrorKind::InvalidRequest } else { HttpErrorKind::Request }, error)
}
