//! `kv to-etcd`: copies the permanent keys to an empty etcd whose revision `etcdutl` has raised above ours.
//!
//! `etcdctl make-mirror` would make keys with a lease or a time to live permanent, and never says that it is done.
//! This command changes nothing in the store, and deletes nothing in etcd.

mod advice;

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use kv_api::json::rights::AuthStatus;
use kv_client::grpc::Channel;
use kv_client::internal::history::current_position;
use kv_client::internal::rights::read;
use kv_client::internal::{PageDetails, next_page_with_details, with_sizes, with_ttls};
use kv_client::{Client, Item, KeyRange, ListOptions, Protocol, ServerUrl, Settings};
use kv_proto::encoding::Message;
use kv_proto::request_op::Request;
use kv_proto::status::Status;
use kv_proto::{PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use self::advice::Advice;
use crate::args::{DestTlsArgs, ToEtcdArgs};
use crate::batch::BATCH_KEYS_MAX;
use crate::confirm;
use crate::exit::{CliError, NO_SERVER};
use crate::expiring::{ReadAt, ttls_of};
use crate::mirror::{has_mark, has_mark_name};
use crate::output::{self, count_with_noun, escaped, format_bytes};
use crate::session::{Session, read_tls};
use crate::terminal::print_message;

/// What `--check` adds to our revision, so that etcd can be prepared while clients still write.
const REVISION_MARGIN: u64 = 1_000_000_000;
/// More than etcd counts for a request with one put, besides the key and the value.
const PUT_OVERHEAD_BYTES: u64 = 64;
/// The default of etcd's `--max-txn-ops`.
const PUTS_MAX: usize = 128;

pub async fn run(session: &Session, args: ToEtcdArgs) -> Result<(), CliError> {
    let store = Store::new(session);
    let bytes_max = args.max_request_bytes;
    let found = store.check_sizes(bytes_max).await?;
    let quota_bytes = advice::quota_bytes(found.permanent, found.permanent_bytes);
    let Some(url) = args.etcd else {
        session.print_note(format!("to copy: {}", found.describe()));
        session.print_note(format!(
            "etcd needs a quota-backend-bytes of at least {quota_bytes} ({}) for that, and more for \
             later writes; its default is 2 GiB",
            format_bytes(quota_bytes as f64)
        ));
        let mut out = output::stdout();
        writeln!(out, "{}", found.last_revision + REVISION_MARGIN)?;
        return Ok(out.flush()?);
    };
    let is_protected = store.requires_credentials().await?;
    if is_protected {
        let danger = "the store requires credentials, but etcd asks for no login: whoever can connect \
            to it could read and write all keys, until you turn its logins on after the copy";
        confirm::require(args.yes, danger)?;
    }
    let url = url.with_tls_by_default(args.tls.dest_ca.is_some() || args.tls.dest_cert.is_some());
    let advice = Advice::new(&url, &args.tls, quota_bytes, |it| std::env::var_os(it).is_some());
    let mut etcd = Etcd::connect(url, args.tls, advice, session.client.settings().timeout).await?;
    etcd.require_empty().await?;
    etcd.require_compacted(found.last_revision).await?;
    let copied = copy(&store, &mut etcd, bytes_max).await.map_err(
        |CliError { code, message, .. }| {
            let advice = etcd.advice.to_empty();
            CliError::new(code, format!("the copy is incomplete: {message}; {advice}"))
        },
    )?;
    session.print_note(format!("copied {}", copied.describe()));
    if is_protected {
        session.print_warning(etcd.advice.to_require_login());
    }
    Ok(())
}

async fn copy(store: &Store<'_>, etcd: &mut Etcd, bytes_max: u64) -> Result<Summary, CliError> {
    let put = async |item, _| etcd.put(item, bytes_max).await;
    let copied = store.visit(ListOptions::default(), put).await?;
    etcd.flush().await?;
    // Our revision cannot show that the writers are stopped, because it also rises when a key expires.
    let now = store.visit(keys_only(), async |_, _| Ok(())).await?;
    if now.digest.finalize() != copied.digest.clone().finalize() {
        return Err(CliError::other("keys have changed meanwhile, so stop all that write"));
    }
    if etcd.count_keys().await? != copied.permanent {
        return Err(CliError::other("another client writes to etcd, so stop it"));
    }
    etcd.require_compacted(now.last_revision).await?;
    Ok(copied)
}

fn keys_only() -> ListOptions {
    ListOptions { keys_only: true, ..ListOptions::default() }
}

fn put_bytes(key: &[u8], value_bytes: u64) -> u64 {
    key.len() as u64 + value_bytes + PUT_OVERHEAD_BYTES
}

/// What one pass over all keys has found.
#[derive(Default)]
struct Summary {
    permanent: u64,
    permanent_bytes: u64,
    /// Of the names and revisions of the permanent keys.
    digest: Sha256,
    expiring: u64,
    /// No cluster gets beyond this revision without a write, even if its keys expire one by one.
    last_revision: u64,
}

impl Summary {
    fn describe(&self) -> String {
        format!(
            "{} of {}, without {} with a lease or a time to live",
            count_with_noun(self.permanent, "key"),
            format_bytes(self.permanent_bytes as f64),
            count_with_noun(self.expiring, "key"),
        )
    }
}

/// All our clusters.
struct Store<'a> {
    session: &'a Session,
    client: Client,
}

impl Store<'_> {
    fn new(session: &Session) -> Store<'_> {
        let settings = session.client.settings().clone();
        Store { session, client: Client::new(Settings { protocol: Protocol::Http, ..settings }) }
    }

    /// A node that admits only clients with a certificate need not know their names.
    async fn requires_credentials(&self) -> Result<bool, CliError> {
        let AuthStatus { enabled, name, .. } = read(&self.client, "/auth").await?;
        Ok(enabled || name.is_some() || self.session.has_certificate)
    }

    /// Names each key that etcd would refuse, and fails if there is one.
    async fn check_sizes(&self, bytes_max: u64) -> Result<Summary, CliError> {
        let (mut count, mut needed_bytes) = (0_u64, 0);
        let check = async |Item { key, .. }, value_bytes| {
            let bytes = put_bytes(&key, value_bytes);
            if bytes_max < bytes {
                (count, needed_bytes) = (count + 1, needed_bytes.max(bytes));
                self.session.show_progress("");
                print_message(&format!("`{}` has {value_bytes} bytes", escaped(&key)));
            }
            Ok(())
        };
        let summary = self.visit(keys_only(), check).await?;
        if count != 0 {
            return Err(CliError::other(format!(
                "too large for etcd: {}. Shrink or delete those, or give --max-request-bytes \
                 {needed_bytes} both to etcd and to this command",
                count_with_noun(count, "value")
            )));
        }
        Ok(summary)
    }

    /// Passes on each permanent key, with the size of its value.
    async fn visit(
        &self,
        options: ListOptions,
        mut on_key: impl AsyncFnMut(Item, u64) -> Result<(), CliError>,
    ) -> Result<Summary, CliError> {
        let mut listing = with_ttls(with_sizes(self.client.list(options)));
        let (mut summary, mut has_more) = (Summary::default(), true);
        while has_more {
            let (page, PageDetails { sizes, ttls }) =
                next_page_with_details(&mut listing, BATCH_KEYS_MAX as u32).await?;
            has_more = page.has_more;
            let ttls = ttls_of(&self.client, &page.items, ttls, ReadAt::Present).await?;
            for ((item, value_bytes), ttl_ms) in page.items.into_iter().zip(sizes).zip(ttls) {
                if has_mark_name(&item.key) && has_mark(&self.client, &item.key).await? {
                    continue;
                }
                if ttl_ms.is_some() {
                    summary.expiring += 1;
                    continue;
                }
                summary.permanent += 1;
                summary.permanent_bytes += item.key.len() as u64 + value_bytes;
                summary.digest.update(item.key.len().to_le_bytes());
                summary.digest.update(&item.key);
                summary.digest.update(item.record.mod_revision.to_le_bytes());
                on_key(item, value_bytes).await?;
            }
            self.session.show_progress(&format!("{} keys", summary.permanent));
        }
        self.session.show_progress("");
        let position = current_position(&self.client, &KeyRange::default()).await?;
        let revision = position.iter().map(|it| it.number).max().unwrap_or(0);
        summary.last_revision = revision + summary.expiring;
        Ok(summary)
    }
}

/// A member of etcd, and the puts that are not sent yet.
struct Etcd {
    url: ServerUrl,
    advice: Advice,
    channel: Channel,
    timeout: Duration,
    puts: Vec<RequestOp>,
    puts_bytes: u64,
}

impl Etcd {
    async fn connect(
        url: ServerUrl,
        files: DestTlsArgs,
        advice: Advice,
        limit: Duration,
    ) -> Result<Etcd, CliError> {
        let mut settings = Settings::new(vec![url.clone()]);
        if url.uses_tls() {
            // Unlike our nodes, etcd serves gRPC only if the handshake has named HTTP/2.
            settings.tls = Some(read_tls(files.files(), b"h2")?);
        }
        let channel = timeout(limit, Client::new(settings).channel(&url)).await;
        let channel = channel.unwrap_or_else(|_| Err("no answer".to_owned())).map_err(|why| {
            let why = advice::for_connection(&why);
            CliError::new(NO_SERVER, format!("etcd at {url}: {why}"))
        })?;
        Ok(Etcd { url, advice, channel, timeout: limit, puts: Vec::new(), puts_bytes: 0 })
    }

    async fn require_empty(&self) -> Result<(), CliError> {
        match self.count_keys().await? {
            0 => Ok(()),
            count => Err(CliError::other(format!(
                "etcd at {} has {}, and must be empty: restore it from the snapshot of a new etcd",
                self.url,
                count_with_noun(count, "key")
            ))),
        }
    }

    /// A watcher that has seen `last_revision` resumes at the next one. Unless that is compacted too, it gets no
    /// error, and never learns which keys are gone.
    async fn require_compacted(&self, last_revision: u64) -> Result<(), CliError> {
        match self.range(last_revision + 1).await {
            Err(status) if status == Status::COMPACTED => Ok(()),
            Err(status) if status != Status::FUTURE_REVISION => Err(self.error(&status)),
            _ => Err(CliError::other(format!(
                "etcd at {} has not compacted our revisions, so watchers would miss changes: {}",
                self.url,
                self.advice.to_raise_revision(last_revision + REVISION_MARGIN)
            ))),
        }
    }

    async fn count_keys(&self) -> Result<u64, CliError> {
        Ok(self.range(0).await.map_err(|it| self.error(&it))?.count as u64)
    }

    async fn range(&self, revision: u64) -> Result<RangeResponse, Status> {
        let (key, revision) = (Bytes::from_static(&[0]), revision as i64);
        let range_end = key.clone();
        let all = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
        self.call("KV/Range", &all).await
    }

    async fn put(&mut self, Item { key, record }: Item, bytes_max: u64) -> Result<(), CliError> {
        let bytes = put_bytes(&key, record.value.len() as u64);
        if PUTS_MAX <= self.puts.len() || bytes_max < self.puts_bytes + bytes {
            self.flush().await?;
        }
        let put = PutRequest { key, value: record.value, ..Default::default() };
        self.puts.push(RequestOp { request: Some(Request::RequestPut(put)) });
        self.puts_bytes += bytes;
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        let request = TxnRequest { success: std::mem::take(&mut self.puts), ..Default::default() };
        self.puts_bytes = 0;
        self.call::<TxnResponse>("KV/Txn", &request).await.map(drop).map_err(|it| self.error(&it))
    }

    async fn call<R: Message>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        let answer = timeout(self.timeout, self.channel.call(method, request)).await;
        answer.unwrap_or(Err(Status::TIMED_OUT))
    }

    fn error(&self, status: &Status) -> CliError {
        let advice = self.advice.for_status(status);
        CliError::other(format!("etcd at {}: {}{advice}", self.url, status.message))
    }
}
