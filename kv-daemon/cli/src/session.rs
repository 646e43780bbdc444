//! The state that all commands share: the client and the output options.

use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::ClusterName;
use futures_util::future::select_ok;
use hyper::header::CONTENT_LENGTH;
use kv_api::headers::{CLUSTER_ID, IDEMPOTENCY_KEY};
use kv_api::keys::ReadLevel;
use kv_client::internal::connect::look_up;
use kv_client::internal::history::{clusters_of, locate_write};
use kv_client::internal::pem::with_flag;
use kv_client::internal::pool::ExchangeError;
use kv_client::tls::{ALPN_HTTP, CertificateFiles, ClientTls, TlsFiles};
use kv_client::{Client, Exchange, KeyRange, Revision, ServerUrl, Settings};

use crate::args::{Consistency, Format, FormatArg, GlobalArgs, Protocol};
use crate::exit::{CliError, UNHEALTHY};
use crate::unescape::unescape;
use crate::{dev, suggest, terminal};

/// The client and the options of one run of `kv`.
pub struct Session {
    /// The client, for the servers given on the command line or the default ones.
    pub client: Client,
    pub format: Format,
    /// Whether a list in JSON is printed as one object per line instead of as one document.
    pub is_ndjson: bool,
    /// Whether reads may return outdated data.
    pub read_level: ReadLevel,
    pub quiet: bool,
    /// Whether the user has given a certificate of their own.
    pub has_certificate: bool,
    /// Whether keys and values in the arguments have escapes.
    has_escapes: bool,
}

impl Session {
    /// Creates the client from the options that every command takes.
    pub fn new(global: &GlobalArgs, default_port: u16) -> Result<Session, CliError> {
        if global.timeout.is_zero() {
            return Err(CliError::usage("--timeout must be longer than 0"));
        }
        let tls = read_given_tls([
            ("--ca", global.ca.as_ref()),
            ("--cert", global.cert.as_ref()),
            ("--cert-key", global.cert_key.as_ref()),
        ])?;
        let local_url = |port| match &tls {
            None => ServerUrl::local(port),
            Some(_) => ServerUrl::local(port).with_tls(),
        };
        let mut servers = match (global.local_port, global.servers.as_slice()) {
            (Some(port), _) => vec![local_url(port)],
            (None, []) => dev::running_node_urls(),
            (None, servers) => servers.to_vec(),
        };
        if servers.is_empty() {
            servers.push(local_url(default_port));
        }
        let mut settings = Settings::new(servers);
        settings.timeout = global.timeout;
        settings.idempotent_writes = true;
        settings.token.clone_from(&global.token);
        settings.tls = tls;
        settings.protocol = match global.protocol {
            Protocol::Http => kv_client::Protocol::Http,
            Protocol::Grpc => kv_client::Protocol::Grpc,
        };
        if global.verbose {
            let has_token = settings.token.is_some();
            settings.observer =
                Some(Arc::new(move |it: &Exchange<'_>| print_exchange(it, has_token)));
        }
        if !global.quiet && log::set_logger(&ClusterWarnings).is_ok() {
            log::set_max_level(log::LevelFilter::Warn);
        }
        let format = match global.format {
            Some(FormatArg::Json | FormatArg::Ndjson) => Format::Json,
            Some(FormatArg::Table) => Format::Table,
            None if io::stdout().is_terminal() => Format::Table,
            Some(FormatArg::Plain | FormatArg::Csv) | None => Format::Plain,
        };
        Ok(Session {
            client: Client::new(settings),
            format,
            is_ndjson: global.format == Some(FormatArg::Ndjson),
            read_level: match global.consistency {
                Consistency::Linearizable => ReadLevel::Linearizable,
                Consistency::Stale => ReadLevel::Stale { max_stale: None },
            },
            quiet: global.quiet,
            has_certificate: global.cert.is_some(),
            has_escapes: global.escaped,
        })
    }

    /// Waits until one server has an address. If that takes seconds, the names of other nodes will
    /// take as long, so the timeout grows.
    pub async fn allow_for_slow_lookups(&mut self) {
        let (mut settings, started_at) = (self.client.settings().clone(), Instant::now());
        let lookups = settings.servers.iter().map(|it| Box::pin(look_up(it.authority())));
        if select_ok(lookups).await.is_ok() {
            settings.timeout += 2 * Duration::from_secs(started_at.elapsed().as_secs());
            self.client = Client::new(settings);
        }
    }

    /// Whether the user has chosen this address, and not a server.
    pub fn is_given(&self, server: &ServerUrl) -> bool {
        self.client.settings().servers.contains(server)
    }

    /// The revision of a write to this key, as `kv undo` takes it.
    pub async fn revision_of_write(&self, key: &[u8], number: u64) -> Revision {
        match self.quiet && self.format != Format::Json {
            true => number.into(),
            false => locate_write(&self.client, &KeyRange::of_key(key), number).await,
        }
    }

    /// The key or value that an argument stands for.
    pub fn bytes(&self, argument: &OsStr) -> Result<Bytes, CliError> {
        let bytes = argument.as_encoded_bytes();
        let bytes = if self.has_escapes { unescape(bytes) } else { Some(bytes.to_vec()) };
        let why = r"with --escaped, a backslash must begin \\, \t, \n, \r, \xFF or \u{FF}";
        bytes.map(Bytes::from).ok_or_else(|| CliError::usage(why))
    }

    /// Shows progress on stderr, in a line that the next call replaces. An empty text clears the
    /// line. Prints nothing if `--quiet` is set or stderr is not a terminal.
    pub fn show_progress(&self, line: &str) {
        if self.shows_progress() {
            let _ = write!(io::stderr(), "\r\x1b[K{}", terminal::sanitize(line.as_bytes()));
        }
    }

    /// Whether [`Session::show_progress`] prints anything.
    pub fn shows_progress(&self) -> bool {
        !self.quiet && io::stderr().is_terminal()
    }

    /// Prints a message for people to stderr, unless `--quiet` is set.
    pub fn print_note(&self, text: impl AsRef<str>) {
        if !self.quiet {
            self.print_warning(text);
        }
    }

    /// Says that the result is only a part, or that something is left undone. `--quiet` must not hide that.
    pub fn print_warning(&self, text: impl AsRef<str>) {
        terminal::print_message(&suggest::complete(text.as_ref()));
    }

    /// Works on each cluster that may have keys with this prefix, and fails if all do. The inner error names
    /// the clusters that are missing.
    pub async fn in_each_cluster(
        &self,
        prefix: &[u8],
        mut work: impl AsyncFnMut(Option<ClusterName>) -> Result<(), CliError>,
    ) -> Result<Result<(), CliError>, CliError> {
        let clusters = clusters_of(&self.client, &KeyRange::with_prefix(prefix)).await?;
        let mut missing = Vec::new();
        for cluster in &clusters {
            let Err(error) = work(cluster.clone()).await else { continue };
            match cluster.as_ref().filter(|_| missing.len() + 1 < clusters.len()) {
                Some(name) => missing.push(format!("cluster {name} is missing: {}", error.message)),
                None => return Err(error),
            }
        }
        Ok(if missing.is_empty() {
            Ok(())
        } else {
            Err(CliError::new(UNHEALTHY, missing.join("; ")))
        })
    }
}

/// Prints the client's warning that another cluster answers at an address. No request fails as long
/// as other nodes answer.
struct ClusterWarnings;

impl log::Log for ClusterWarnings {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target() == "kv_client::cluster_ids"
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            terminal::print_message(&record.args().to_string());
        }
    }

    fn flush(&self) {}
}

/// Reads the files that a client needs for TLS, each of which comes with its flag: the certificates
/// of the trusted certificate authorities, and the client's own certificate and key.
pub fn read_tls(
    files: [(&str, Option<&PathBuf>); 3],
    protocol: &[u8],
) -> Result<Arc<ClientTls>, CliError> {
    let [authorities, certificate, key] = files.map(|(_, path)| path.cloned());
    let client_certificate =
        certificate.zip(key).map(|(certificate, key)| CertificateFiles { certificate, key });
    let tls = ClientTls::read(TlsFiles { authorities, client_certificate }, protocol, false);
    tls.map(Arc::new).map_err(|error| CliError::usage(with_flag(error, files)))
}

/// Like [`read_tls`], for HTTP. Returns `None` if no file is given.
pub fn read_given_tls(
    files: [(&str, Option<&PathBuf>); 3],
) -> Result<Option<Arc<ClientTls>>, CliError> {
    files.iter().any(|(_, path)| path.is_some()).then(|| read_tls(files, ALPN_HTTP)).transpose()
}

/// Prints a request as an equivalent curl command, followed by the result.
fn print_exchange(exchange: &Exchange<'_>, has_token: bool) {
    let Exchange { server, request, result, elapsed } = exchange;
    let mut line = format!("curl{}", suggest::tls_for_others());
    if has_token {
        line += r#" -H "Authorization: Bearer $KV_TOKEN""#;
    }
    // By default, curl removes `.` and `..` from a path.
    if request.path_and_query.contains("/.") {
        line += " --path-as-is";
    }
    if request.method != "GET" {
        line += &format!(" -X {}", request.method);
    }
    // Omit `Idempotency-Key`. If a user ran the curl command with the same key, the server would
    // treat the write as a retry and skip it. `KV-Cluster-Id` would only lengthen the line.
    for (name, value) in request
        .headers
        .iter()
        .filter(|(name, _)| ![&IDEMPOTENCY_KEY, &CLUSTER_ID, &CONTENT_LENGTH].contains(name))
    {
        line += &format!(" -H '{name}: {}'", String::from_utf8_lossy(value.as_bytes()));
    }
    if let Some(Ok(length)) = request.headers.get(CONTENT_LENGTH).map(|it| it.to_str()) {
        line += &format!(" --data-binary @VALUE_OF_{length}_BYTES");
    } else if !request.body.is_empty() {
        // With escapes in it, the command would send another value.
        let is_printable =
            |text: &str| !io::stderr().is_terminal() || terminal::sanitize(text.as_bytes()) == text;
        let has_password = |text: &str| {
            request.path_and_query.starts_with("/auth/") && text.contains(r#""password":""#)
        };
        match std::str::from_utf8(&request.body).ok().filter(|it| !has_password(it)) {
            Some(text) if text.len() <= 200 && !text.starts_with('@') && is_printable(text) => {
                line += &format!(" --data-binary '{}'", text.replace('\'', r"'\''"));
            }
            _ => line += &format!(" --data-binary @VALUE_OF_{}_BYTES", request.body.len()),
        }
    }
    let outcome = match result {
        Ok(reply) => {
            let length = reply.numeric_header(&CONTENT_LENGTH).unwrap_or(reply.body.len() as u64);
            format!("{}, {length} bytes", reply.status.as_u16())
        }
        Err(ExchangeError::NothingSent(why)) => format!("nothing sent: {why}"),
        Err(ExchangeError::MaybeSent(why)) => format!("no answer: {why}"),
    };
    let millis = elapsed.as_secs_f64() * 1000.0;
    terminal::print_message(&format!(
        "{line} '{server}{}'  # {outcome}, {millis:.1} ms",
        request.path_and_query
    ));
}
