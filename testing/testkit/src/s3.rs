//! A real S3 server on loopback, SeaweedFS, behind a relay that injects faults.

mod relay;

pub use relay::{Fault, Link};

use crate::process::free_addresses;
use crate::{Process, temp_dir, wait_for};
use relay::{Relay, read_head, read_reply};
use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use tempfile::TempDir;

/// The bucket that exists.
pub const BUCKET: &str = "backups";
/// Every credential contains this text, and no output may contain it.
pub const CREDENTIAL_MARK: &str = "CONFIDENTIAL";
/// [`with_s3`] prints the lines of its test that begin with this text.
pub const RESULT_MARK: &str = "measured:";
/// The relay's address, in the child process.
const RELAY_VARIABLE: &str = "LONGBOAT_TEST_S3_RELAY";
const SERVICES: [&str; 4] = ["master", "volume", "filer", "s3"];

/// The server. Its own methods bypass the relay.
pub struct S3 {
    _process: Process,
    _dir: TempDir,
    address: SocketAddr,
    /// The socket files that SeaweedFS creates outside its directory.
    sockets: Vec<PathBuf>,
    relay: Arc<Relay>,
}

/// Runs the current test again in a child process, whose environment has the server's endpoint and static credentials,
/// and calls `test` there. Fails if the child's log or output has a credential.
pub fn with_s3(test: impl FnOnce(&S3)) {
    with_s3_and(&[], test);
}

/// Like [`with_s3`], with further variables in the child's environment.
pub fn with_s3_and(variables: &[(&str, &str)], test: impl FnOnce(&S3)) {
    if let Ok(relay) = std::env::var(RELAY_VARIABLE) {
        tracing_subscriber::fmt().with_env_filter("trace,longboat=info").with_ansi(false).init();
        return test(&S3::start(TcpListener::bind(relay).unwrap()));
    }
    let relay = free_addresses(1).unwrap()[0];
    let mut child = Command::new(std::env::current_exe().unwrap());
    let is_inherited = |name: &str| !name.starts_with("AWS_") && !name.to_ascii_lowercase().ends_with("_proxy");
    child.env_clear().envs(std::env::vars_os().filter(|(name, _)| is_inherited(&name.to_string_lossy())));
    child.env(RELAY_VARIABLE, relay.to_string()).envs(variables.iter().copied());
    child.env("AWS_ENDPOINT_URL", format!("http://{relay}")).env("AWS_ALLOW_HTTP", "true");
    child.env("AWS_ACCESS_KEY_ID", format!("{CREDENTIAL_MARK}ID"));
    child.env("AWS_SECRET_ACCESS_KEY", format!("{CREDENTIAL_MARK}SECRET"));
    child.args(["--nocapture", "--include-ignored", "--exact"]);
    let output = child.arg(std::thread::current().name().unwrap()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
    assert_eq!(text.lines().find(|line| line.contains(CREDENTIAL_MARK)), None);
    text.lines().filter(|line| line.starts_with(RESULT_MARK)).for_each(|line| println!("{line}"));
}

impl S3 {
    fn start(listener: TcpListener) -> Self {
        let (dir, ports) = (temp_dir(), free_addresses(2 * SERVICES.len()).unwrap());
        // This module's own requests are unsigned. A request with a wrong signature is still refused.
        let identities = format!(
            r#"{{"identities": [{{"name": "anonymous", "actions": ["Admin"]}}, {{"name": "longboat", "actions": ["Admin"],
            "credentials": [{{"accessKey": "{CREDENTIAL_MARK}ID", "secretKey": "{CREDENTIAL_MARK}SECRET"}}]}}]}}"#
        );
        fs::write(dir.path().join("s3.json"), identities).unwrap();
        let mut command = Command::new(program());
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args([
            "-master.peers=none",
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        let mut sockets = Vec::new();
        for (service, ports) in SERVICES.iter().zip(ports.chunks(2)) {
            let [http, grpc] = [ports[0].port(), ports[1].port()];
            command.args([format!("-{service}.port={http}"), format!("-{service}.port.grpc={grpc}")]);
            sockets.push(format!("/tmp/seaweedfs-{service}-grpc-{grpc}.sock").into());
        }
        // The user's configuration must not reach the server.
        command.env_clear().env("HOME", dir.path()).env("TMPDIR", dir.path()).current_dir(&dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(dir.path().join("log")).unwrap());
        let process = Process(command.spawn().expect("SeaweedFS is missing; run `scripts/setup.sh seaweedfs`"));
        let address = ports[ports.len() - 2];
        let s3 = Self { _process: process, _dir: dir, address, sockets, relay: Relay::start(listener, address) };
        wait_for("the S3 server", || {
            _ = s3.request("PUT", "", b"");
            s3.request("PUT", "/ready", b"ready").is_ok()
        });
        s3
    }

    /// Has `choose` decide the fate of each later request from its first line, such as
    /// `PUT /backups/p/manifest HTTP/1.1`.
    pub fn inject(&self, mut choose: impl FnMut(&str) -> Fault + Send + 'static) {
        self.inject_by_head(move |head| choose(head.lines().next().unwrap()));
    }

    /// Like [`Self::inject`], but `choose` also sees the headers, whose names are in lower case.
    pub fn inject_by_head(&self, choose: impl FnMut(&str) -> Fault + Send + 'static) {
        self.relay.inject(Box::new(choose));
    }

    /// Delays each later request as this link would.
    pub fn slow_down(&self, link: Link) {
        self.relay.slow_down(link);
    }

    /// Reads an object.
    pub fn get(&self, key: &str) -> Vec<u8> {
        self.request("GET", &format!("/{key}"), b"").unwrap()
    }

    /// Writes an object.
    pub fn put(&self, key: &str, bytes: &[u8]) {
        self.request("PUT", &format!("/{key}"), bytes).unwrap();
    }

    /// Deletes an object.
    pub fn delete(&self, key: &str) {
        self.request("DELETE", &format!("/{key}"), b"").unwrap();
    }

    /// The first thousand keys below `prefix`.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        self.list(&format!("?list-type=2&prefix={prefix}/"))
    }

    /// The keys of the multipart uploads that are neither complete nor aborted.
    pub fn open_uploads(&self) -> Vec<String> {
        self.list("?uploads")
    }

    /// Copies the objects below `prefix` into a directory.
    pub fn download(&self, prefix: &str, dir: &Path) {
        for key in self.keys(prefix) {
            let file = dir.join(&key[prefix.len() + 1..]);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, self.get(&key)).unwrap();
        }
    }

    /// Copies the files below a directory to `prefix`.
    pub fn upload(&self, dir: &Path, prefix: &str) {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let (path, key) = (entry.path(), format!("{prefix}/{}", entry.file_name().to_str().unwrap()));
            if path.is_dir() { self.upload(&path, &key) } else { self.put(&key, &fs::read(path).unwrap()) }
        }
    }

    fn list(&self, query: &str) -> Vec<String> {
        let xml = String::from_utf8(self.request("GET", query, b"").unwrap()).unwrap();
        xml.split("<Key>").skip(1).map(|rest| rest.split_once("</Key>").unwrap().0.to_owned()).collect()
    }

    /// With HTTP 1.0, the body of the reply is not chunked.
    fn request(&self, method: &str, target: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let (mut stream, host, length) = (TcpStream::connect(self.address)?, self.address, body.len());
        write!(stream, "{method} /{BUCKET}{target} HTTP/1.0\r\nhost: {host}\r\ncontent-length: {length}\r\n\r\n")?;
        stream.write_all(body)?;
        let reply = read_reply(&mut BufReader::new(stream), method == "HEAD")?;
        let mut body = &reply[..];
        let head = read_head(&mut body)?;
        if head.starts_with("HTTP/1.0 2") { Ok(body.to_vec()) } else { Err(io::Error::other(head)) }
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.sockets.iter().for_each(|socket| drop(fs::remove_file(socket)));
    }
}

/// The program that `scripts/setup.sh` has installed, or else the one on the path.
fn program() -> PathBuf {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let path = variable("PATH").unwrap_or_default();
    let dirs = cache.map(|cache| cache.join("longboat/seaweedfs/bin")).into_iter().chain(std::env::split_paths(&path));
    dirs.map(|dir| dir.join("weed")).find(|file| file.exists()).unwrap_or_else(|| "weed".into())
}
