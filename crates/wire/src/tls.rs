//! TLS between nodes, and between clients and nodes.
//!
//! Every program gets a folder with three files. They have the names that Kubernetes and cert-manager use: `ca.crt` is
//! the certificate of the authority that the ring trusts, `tls.crt` the program's own certificate, and `tls.key` its
//! key. A [user](thrifty_core::ring::users) of the ring has a file with its [`token`](super::bearer) instead of the last
//! two.
//!
//! A certificate says what its holder is: it lists the host name `node.NAME.ring.internal` for a node of the ring NAME,
//! and `client.…` or `admin.…` for the others. It doesn't say which node it is or where it runs, because a node can get
//! a new id and a new address. So a program that connects to a node checks this name, and not the node's address.
//!
//! New connections use renewed files, without a restart. If those are wrong, the old ones stay in use.

pub mod expiry;
mod files;
mod reasons;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use super::bearer::BearerToken;
use arc_swap::ArcSwap;
use expiry::Expiry;
pub use files::{AUTHORITY, AUTHORITY_KEY, BadTls, CERTIFICATE, KEY, TOKEN};
use files::{Files, Own, bad, read};
use parking_lot::{Mutex, MutexGuard};
use reasons::{FAILED, cause, explained, over_http1, over_http2};
pub use reasons::{mode_of_refusal, why_failed};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::Instant;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tonic::codegen::http::HeaderValue;

/// The end of the host names that say what a certificate's holder is.
const DOMAIN: &str = ".ring.internal";

/// How often the files are checked for changes, at most.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// How often the log says that a certificate expires soon.
const WARN_EVERY: Duration = Duration::from_secs(86_400);

/// In that time it names at most so many certificates of clients. Short-lived ones would fill it otherwise.
const MOST_WARNINGS: usize = 16;

/// How often the log mentions refused connections.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// The message about a damaged file.
const INCOMPLETE: &str = "this is no complete PEM file";

/// The message about a key with a password.
const HAS_PASSWORD: &str =
    "a key with a password can't be used: remove the password with `openssl pkey -in tls.key -out new.key`";

/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;

/// So many first bytes show whether a connection is HTTP/2.
const FIRST_BYTES: usize = 64;

/// How long the server reads what a refused client still sends.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// The role of a certificate's holder. Each role includes the rights of those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Holder {
    /// It uses the keys.
    Client,
    /// It also removes nodes, for example.
    Admin,
    /// It is a node of the ring.
    Node,
}

impl Holder {
    /// All of them.
    pub const ALL: [Holder; 3] = [Holder::Client, Holder::Admin, Holder::Node];

    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            Holder::Client => "client",
            Holder::Admin => "admin",
            Holder::Node => "node",
        }
    }

    /// The host name that a certificate of this ring lists for such a holder.
    pub fn host(self, ring: &str) -> String {
        format!("{}.{ring}{DOMAIN}", self.name())
    }

    /// The holder of a certificate, and the name of its ring.
    fn of(certificate: &CertificateDer<'_>) -> Option<(Self, String)> {
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        certificate.valid_dns_names().find_map(|host| {
            let (name, ring) = host.strip_suffix(DOMAIN)?.split_once('.')?;
            let holder = Holder::ALL.into_iter().find(|holder| holder.name() == name)?;
            Some((holder, ring.to_owned()))
        })
    }
}

/// Whether this is a host name or an IP address.
pub fn is_host(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

/// The name of the ring to which the certificate in a folder belongs, even if it has expired.
pub fn ring_of(folder: &Path) -> Option<String> {
    let certificate = CertificateDer::from_pem_slice(&read(folder, CERTIFICATE).ok()?).ok()?;
    Holder::of(&certificate).map(|(_, ring)| ring)
}

/// The time by which certificates are checked. Without a node, it is that of the wall clock.
#[derive(Clone, Default)]
struct Clock(Arc<Mutex<Option<NodeTime>>>);

/// The time of a node since 1970; `None` once the node is gone.
type NodeTime = Box<dyn Fn() -> Option<Duration> + Send>;

impl Clock {
    #[expect(
        clippy::disallowed_methods,
        reason = "only clients, and nodes before their start, have no clock of their own"
    )]
    fn now(&self) -> Duration {
        let node = self.0.lock().as_ref().and_then(|time| time());
        node.unwrap_or_else(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Clock").field(&self.now()).finish()
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.now()))
    }
}

/// The TLS settings made from the files.
struct Loaded {
    files: Files,
    ring: String,
    connector: TlsConnector,
    /// The name that every node of the ring has.
    node: ServerName<'static>,
    proof: Proof,
    expiry: Expiry,
}

/// What proves who the program is.
enum Proof {
    Certificate(Certificate),
    /// The header that sends its token.
    Token(HeaderValue),
}

/// The program's own certificate.
struct Certificate {
    holder: Holder,
    acceptor: TlsAcceptor,
    chain: Vec<CertificateDer<'static>>,
}

impl Loaded {
    fn new(folder: &Path, files: Files, clock: &Clock) -> Result<Self, BadTls> {
        let wrong = |error| bad(folder, AUTHORITY, explained("this certificate", &error));
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        let authorities = CertificateDer::pem_slice_iter(&files.authority).collect::<Result<Vec<_>, _>>();
        let authorities = authorities.map_err(|_error| bad(folder, AUTHORITY, INCOMPLETE))?;
        for certificate in &authorities {
            roots.add(certificate.clone()).map_err(wrong)?;
        }
        if roots.is_empty() {
            return Err(bad(folder, AUTHORITY, "there is no certificate in it"));
        }
        let roots = Arc::new(roots);
        let connects =
            ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let connects = connects.map_err(wrong)?.with_root_certificates(roots.clone());
        let expiry_of =
            |chain: &[CertificateDer<'_>]| Expiry::of(chain, &authorities, &provider, clock.now());
        let (expiry, proof, ring, mut connects) = match &files.own {
            Own::Certificate { certificate, key } => {
                let (own, ring, key) =
                    Certificate::new(folder, certificate, key, roots, provider.clone(), clock)?;
                let connects = connects.with_client_auth_cert(own.chain.clone(), key);
                let connects = connects.map_err(|error| bad(folder, KEY, explained("this key", &error)))?;
                (expiry_of(&own.chain), Proof::Certificate(own), ring, connects)
            }
            Own::Token(bearer) => {
                let text = std::str::from_utf8(bearer).unwrap_or_default().trim();
                let why = match text.starts_with(['"', '\'']) {
                    true => "the token is in quotes: remove them",
                    false => "this is no token",
                };
                let bearer = BearerToken::parse(text).filter(|_| !text.starts_with(['"', '\'']));
                let bearer = bearer.ok_or_else(|| bad(folder, TOKEN, why))?;
                let header = HeaderValue::try_from(format!("Bearer {}", bearer.text));
                let mut header = header.map_err(|error| bad(folder, TOKEN, error))?;
                header.set_sensitive(true);
                (expiry_of(&[]), Proof::Token(header), bearer.ring.to_owned(), connects.with_no_client_auth())
            }
        };
        // A resumed session would not check the certificates again, even if they have expired.
        connects.resumption = Resumption::disabled();
        connects.alpn_protocols = vec![b"h2".to_vec()];
        connects.time_provider = Arc::new(clock.clone());
        let node = ServerName::try_from(Holder::Node.host(&ring));
        let node = node.map_err(|error| bad(folder, AUTHORITY, error))?;
        Ok(Loaded { files, ring, connector: Arc::new(connects).into(), node, proof, expiry })
    }

    /// The program's certificate, if it has one.
    fn certificate(&self) -> Option<&Certificate> {
        match &self.proof {
            Proof::Certificate(certificate) => Some(certificate),
            Proof::Token(_) => None,
        }
    }
}

impl Certificate {
    /// Also returns the name of its ring, and its key.
    fn new(
        folder: &Path,
        certificate: &[u8],
        key: &[u8],
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
        clock: &Clock,
    ) -> Result<(Self, String, PrivateKeyDer<'static>), BadTls> {
        let wrong =
            |name| move |error: rustls::Error| bad(folder, name, explained("this certificate", &error));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        // Users with a token have no certificate. And some calls need neither, see `node::access`.
        let verifier = verifier.allow_unauthenticated().build();
        let verifier = verifier.map_err(|error| bad(folder, AUTHORITY, error))?;

        let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|_error| bad(folder, CERTIFICATE, INCOMPLETE))?;
        let Some((own, between)) = chain.split_first() else {
            return Err(bad(folder, CERTIFICATE, "there is no certificate in it"));
        };
        if Holder::of(own).is_none() && between.iter().any(|other| Holder::of(other).is_some()) {
            return Err(bad(folder, CERTIFICATE, "the program's own certificate has to come first in it"));
        }
        let now = UnixTime::since_unix_epoch(clock.now());
        verifier.verify_client_cert(own, between, now).map_err(wrong(CERTIFICATE))?;
        let Some((holder, ring)) = Holder::of(own) else {
            let host = Holder::Node.host("NAME");
            let why = format!("it doesn't say what its holder is, by a host name like {host}");
            return Err(bad(folder, CERTIFICATE, why));
        };
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_error| {
            let encrypted = b"ENCRYPTED";
            let has_password = key.windows(encrypted.len()).any(|part| part == encrypted);
            bad(folder, KEY, if has_password { HAS_PASSWORD } else { INCOMPLETE })
        })?;

        let accepts = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let accepts = accepts.map_err(wrong(KEY))?.with_client_cert_verifier(verifier);
        let accepts = accepts.with_single_cert(chain.clone(), key.clone_key());
        let mut accepts = accepts.map_err(wrong(KEY))?;
        (accepts.session_storage, accepts.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        accepts.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        accepts.time_provider = Arc::new(clock.clone());
        Ok((Certificate { holder, acceptor: Arc::new(accepts).into(), chain }, ring, key))
    }
}

/// The certificate of this program, and whom it trusts. Cheap to clone.
#[derive(Clone)]
pub struct Tls(Arc<Inner>);

struct Inner {
    folder: PathBuf,
    clock: Clock,
    loaded: ArcSwap<Loaded>,
    last: Mutex<LastTimes>,
}

/// When this was last done.
struct LastTimes {
    /// The files were read.
    read: Instant,
    /// The log said that the certificate expires soon.
    expiry: Option<Instant>,
    /// It said the same of the clients' certificates that expire at these times.
    of_clients: BTreeMap<Duration, Instant>,
    /// The log said that a connection was refused.
    refusal: Option<Instant>,
    /// Why the last renewed files were not used. The log says it once.
    refused: Option<String>,
}

/// Whether the last time is at least `every` ago. If so, now becomes the last time.
fn take_turn(last: &mut Option<Instant>, every: Duration) -> bool {
    let due = last.is_none_or(|last| last.elapsed() >= every);
    if due {
        *last = Some(Instant::now());
    }
    due
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Tls").field(&self.0.folder).finish()
    }
}

impl Tls {
    /// Reads the three files in a folder.
    pub fn open(folder: impl AsRef<Path>) -> Result<Self, BadTls> {
        let folder = folder.as_ref().to_owned();
        let clock = Clock::default();
        let loaded = ArcSwap::from_pointee(Loaded::new(&folder, Files::read(&folder)?, &clock)?);
        let last = Mutex::new(LastTimes {
            read: Instant::now(),
            expiry: None,
            of_clients: BTreeMap::new(),
            refusal: None,
            refused: None,
        });
        Ok(Tls(Arc::new(Inner { folder, clock, loaded, last })))
    }

    /// Checks certificates by the time of a node from now on. The node may ignore a wrong wall clock.
    pub fn follow(&self, time: impl Fn() -> Option<Duration> + Send + 'static) {
        *self.0.clock.0.lock() = Some(Box::new(time));
    }

    /// What this program is; `None` if it has a token and no certificate.
    pub fn holder(&self) -> Option<Holder> {
        self.0.loaded.load().certificate().map(|own| own.holder)
    }

    /// Whether a client that connects to this host name or IP address finds it in this program's certificate.
    #[doc(hidden)]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let loaded = self.0.loaded.load();
        let Some(own) = loaded.certificate().and_then(|own| own.chain.first()) else { return false };
        let Ok(own) = webpki::EndEntityCert::try_from(own) else { return false };
        ServerName::try_from(host).is_ok_and(|host| own.verify_is_valid_for_subject_name(&host).is_ok())
    }

    /// The header that sends this program's token, if it has one. Needs an async runtime.
    #[doc(hidden)]
    pub fn authorization(&self) -> Option<HeaderValue> {
        match &self.0.loaded.load().proof {
            Proof::Certificate(_) => None,
            Proof::Token(header) => {
                if self.may_be_outdated() {
                    let tls = self.clone();
                    // Not awaited: the last token is still valid after a new one was made.
                    tokio::spawn(async move { tls.look_again().await });
                }
                Some(header.clone())
            }
        }
    }

    /// The name of its ring.
    pub fn ring(&self) -> String {
        self.0.loaded.load().ring.clone()
    }

    fn last(&self) -> MutexGuard<'_, LastTimes> {
        self.0.last.lock()
    }

    /// Whether it is time to read the files again. The caller then has to do it.
    fn may_be_outdated(&self) -> bool {
        let mut last = self.last();
        let due = last.read.elapsed() >= LOOK_AGAIN;
        if due {
            last.read = Instant::now();
        }
        due
    }

    /// The settings made from the current files.
    async fn current(&self) -> Arc<Loaded> {
        if self.may_be_outdated() {
            self.look_again().await;
        }
        self.0.loaded.load_full()
    }

    /// Takes in the files if they have changed.
    fn renew(&self) {
        let folder = self.0.folder.display();
        match self.renewed() {
            Ok(None) => self.last().refused = None,
            Ok(Some(renewed)) => {
                self.0.loaded.store(Arc::new(renewed));
                self.last().refused = None;
                tracing::info!(target: "thrifty::news", "new connections use the renewed files in {folder}");
            }
            Err(why) => {
                let before = self.last().refused.replace(why.clone());
                if before.as_ref() != Some(&why) {
                    tracing::info!(target: "thrifty::news", "the renewed files are not used: {why}");
                }
            }
        }
        self.warn_of_expiry();
    }

    fn renewed(&self) -> Result<Option<Loaded>, String> {
        let (folder, before) = (&self.0.folder, self.0.loaded.load());
        let files = Files::read(folder).map_err(|error| error.to_string())?;
        if files == before.files {
            return Ok(None);
        }
        let loaded = Loaded::new(folder, files, &self.0.clock).map_err(|error| error.to_string())?;
        let holder = |loaded: &Loaded| loaded.certificate().map(|own| own.holder);
        match (holder(&loaded), &loaded.ring) == (holder(&before), &before.ring) {
            true => Ok(Some(loaded)),
            false => {
                let whose = holder(&loaded).map_or("user", Holder::name);
                Err(format!("it is that of a {whose} of ring {}", loaded.ring))
            }
        }
    }

    /// When the certificate expires, since 1970, or that of its authority if that is earlier.
    pub fn expires_at(&self) -> Duration {
        self.0.loaded.load().expiry.at
    }

    /// Whether the certificate or that of its authority expires within 30 days.
    pub fn expires_soon(&self) -> bool {
        expiry::soon(self.expires_at(), self.0.clock.now()).is_some()
    }

    /// Takes in renewed files now, and logs if the certificate expires soon. New connections do this, too, but there
    /// may be none for a long time.
    pub async fn look_again(&self) {
        let tls = self.clone();
        let _with_the_old_files = tokio::task::spawn_blocking(move || tls.renew()).await;
    }

    /// Says which file expires soon and how to renew it, if one does.
    #[doc(hidden)]
    pub fn expiry_warning(&self) -> Option<String> {
        let (Expiry { at, file }, folder) = (self.0.loaded.load().expiry, &self.0.folder);
        let when = expiry::soon(at, self.0.clock.now())?;
        // The reader of a log is in another directory.
        let whole = std::path::absolute(folder).ok();
        let home = whole.as_deref().and_then(Path::parent).filter(|it| it.join(AUTHORITY_KEY).exists());
        Some(format!("{} {when}: {}", folder.join(file).display(), expiry::renewal(home)))
    }

    fn warn_of_expiry(&self) {
        if let Some(warning) = self.expiry_warning()
            && take_turn(&mut self.last().expiry, WARN_EVERY)
        {
            tracing::info!(target: "thrifty::news", "{warning}");
        }
    }

    /// Logs that the certificate of a client expires soon, if it does. Most clients don't notice that themselves.
    fn warn_of_client(&self, holder: Holder, expires: Duration, origin: Option<SocketAddr>) {
        let Some(when) = expiry::soon(expires, self.0.clock.now()) else { return };
        let warned = &mut self.last().of_clients;
        warned.retain(|_, at| at.elapsed() < WARN_EVERY);
        if warned.len() < MOST_WARNINGS && !warned.contains_key(&expires) {
            warned.insert(expires, Instant::now());
            let (holder, how) = (holder.name(), expiry::renewal(None));
            tracing::info!(target: "thrifty::news", "the {holder} certificate of a connection{} {when}: {how}", from(origin));
        }
    }

    /// Encrypts a connection to a node.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let loaded = self.current().await;
        let connected = loaded.connector.connect(loaded.node.clone(), stream).await;
        connected.map_err(|error| {
            io::Error::new(error.kind(), format!("{FAILED}{}", cause("its certificate", &error)))
        })
    }

    /// Encrypts a connection that a client has opened from `origin`. Also returns what the client is, if it has a
    /// certificate of this ring.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        origin: Option<SocketAddr>,
    ) -> io::Result<(server::TlsStream<BufReader<S>>, Option<Holder>)> {
        let (mut stream, is_plain) = peek(stream).await?;
        if is_plain {
            let answer = match stream.buffer() {
                [b'P', b'R', b'I', ..] => over_http2(),
                // A client of Redis.
                [b'*', ..] => b"-ERR this node only accepts connections with TLS: use rediss://\r\n".to_vec(),
                _ => over_http1(),
            };
            self.say_refused(origin, "it doesn't use TLS");
            stream.write_all(&answer).await?;
            hang_up(stream).await;
            return Err(io::ErrorKind::InvalidData.into());
        }
        let loaded = self.current().await;
        let own = loaded.certificate().ok_or(io::ErrorKind::PermissionDenied)?;
        let accepted = match own.acceptor.accept(stream).into_fallible().await {
            Ok(accepted) => accepted,
            Err((error, stream)) => {
                // A client that closes the connection has reported the reason itself, or it is a port scan.
                if error.kind() == io::ErrorKind::InvalidData {
                    self.say_refused(origin, &cause("its certificate", &error));
                    hang_up(stream).await;
                }
                return Err(error);
            }
        };
        let certificate = accepted.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let holder = certificate.and_then(Holder::of).filter(|(_, ring)| *ring == loaded.ring);
        let holder = holder.map(|(holder, _)| holder);
        // Another node warns in its own log.
        if let Some((certificate, holder)) = certificate.zip(holder.filter(|it| *it != Holder::Node)) {
            self.warn_of_client(holder, expiry::not_after(certificate), origin);
        }
        Ok((accepted, holder))
    }

    fn say_refused(&self, origin: Option<SocketAddr>, why: &str) {
        if take_turn(&mut self.last().refusal, SAY_EVERY) {
            tracing::info!(target: "thrifty::news", "a TLS connection{} failed: {why}", from(origin));
        }
    }
}

fn from(origin: Option<SocketAddr>) -> String {
    origin.map_or_else(String::new, |origin| format!(" from {origin}"))
}

/// Waits for the first bytes of a connection, which stay there for the next read. Also returns whether its client
/// doesn't use TLS.
pub async fn peek<S: AsyncRead + Unpin>(stream: S) -> io::Result<(BufReader<S>, bool)> {
    let mut stream = BufReader::with_capacity(FIRST_BYTES, stream);
    let is_plain = stream.fill_buf().await?.first().is_some_and(|byte| *byte != HANDSHAKE);
    Ok((stream, is_plain))
}

/// Closes a connection after an answer that gives the reason. If bytes of the client were still unread, the system
/// would discard the answer.
async fn hang_up(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let _closed_already = stream.shutdown().await;
    let _rest = tokio::time::timeout(LAST_WORDS, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
}

#[cfg(test)]
mod tests {
    use super::reasons::USES_TLS;
    use super::testing::{DAY, node, open};
    use super::*;

    #[test]
    fn a_certificate_says_what_its_holder_is() {
        let now = SystemTime::now();
        let tls = open(&["localhost", "admin.my.ring.ring.internal"], now - DAY, now + DAY).unwrap();
        assert_eq!((tls.holder(), &*tls.ring()), (Some(Holder::Admin), "my.ring"));
        for hosts in [&["localhost"][..], &["king.my.ring.internal"], &["node.ring.internal"]] {
            let error = open(hosts, now - DAY, now + DAY).unwrap_err();
            assert!(error.contains("tls.crt: it doesn't say what its holder is"), "{hosts:?}: {error}");
        }
    }

    #[test]
    fn a_certificate_is_valid_for_its_names_its_addresses_and_one_label_under_a_wildcard() {
        let now = SystemTime::now();
        let listed = ["node.a.ring.internal", "db.example", "10.0.0.7", "::1", "*.ring.default.svc"];
        let tls = open(&listed, now - DAY, now + DAY).unwrap();
        for host in ["DB.example", "10.0.0.7", "::1", "ring-0.ring.default.svc"] {
            assert!(tls.is_valid_for(host), "{host}");
        }
        for host in ["db2.example", "10.0.0.8", "ring.default.svc", "a.b.ring.default.svc", ""] {
            assert!(!tls.is_valid_for(host), "{host}");
        }
    }

    #[test]
    fn a_certificate_is_used_only_while_it_is_valid() {
        let (now, hosts) = (SystemTime::now(), ["node.a.ring.internal"]);
        let soon = |to| open(&hosts, now - DAY, to).unwrap().expires_soon();
        assert_eq!((soon(now + 29 * DAY), soon(now + 31 * DAY)), (true, false));
        assert!(open(&hosts, now - 2 * DAY, now - DAY).unwrap_err().contains("has expired"));
        assert!(open(&hosts, now + DAY, now + 2 * DAY).unwrap_err().contains("clock"));
    }

    #[tokio::test]
    async fn strangers_learn_why_they_are_refused_and_say_it() {
        let (ours, other) = (node(), node());
        let (near, far) = tokio::io::duplex(1 << 16);
        let (accepted, connected) = tokio::join!(ours.accept(far, None), other.connect(near));
        assert!(accepted.is_err());
        assert!(connected.unwrap_err().to_string().contains("another CA"));
        for (says, answer) in [(&b"PRI * HTTP/2.0"[..], USES_TLS), (b"GET / HTTP/1.1", "https://")] {
            let (mut near, far) = tokio::io::duplex(1 << 16);
            let asks = async {
                near.write_all(says).await.unwrap();
                let mut answer = Vec::new();
                tokio::io::AsyncReadExt::read_to_end(&mut near, &mut answer).await.unwrap();
                drop(near);
                String::from_utf8_lossy(&answer).into_owned()
            };
            let (refused, told) = tokio::join!(ours.accept(far, None), asks);
            assert!(refused.is_err() && told.contains(answer), "{told}");
        }
    }
}
