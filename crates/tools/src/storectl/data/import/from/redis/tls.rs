//! TLS to the source: whom the import trusts, and how it proves who it is.

use super::{unreadable, wrong};
use crate::cli::setting::path;
use crate::cli::{Exit, Failure};
use clap::Args;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thrifty_wire::text::decode;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, InconsistentKeys,
    RootCertStore, SignatureScheme, StreamOwned,
};

/// The largest file with certificates. All public CAs together take a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A socket with TLS. The handshake is a part of the first request.
pub(super) type Stream = StreamOwned<ClientConnection, TcpStream>;

/// The files for TLS to a Redis. `--tls` is for the ring.
#[derive(Args, Clone, Default, Debug)]
pub(in super::super::super) struct Certificates {
    /// For --from rediss://: trust only this PEM file, with CAs or the server's own certificate
    #[arg(long, value_name = "FILE", requires = "from", value_parser = path())]
    from_ca: Option<PathBuf>,

    /// For --from rediss://: the client certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "from", value_parser = path())]
    from_cert: Option<PathBuf>,

    /// The key of the client certificate, unless it is in the same file
    #[arg(long, value_name = "FILE", requires = "from_cert", value_parser = path())]
    from_key: Option<PathBuf>,
}

impl Certificates {
    /// Whether any of the options is given.
    pub(in super::super::super) fn are_given(&self) -> bool {
        self.from_ca.is_some() || self.from_cert.is_some()
    }

    /// A session with this host. If the URL ends in `#insecure`, any certificate of the server is accepted.
    pub(super) fn session(&self, host: &str, insecure: bool) -> Result<ClientConnection, Failure> {
        let no_tls = |error: Error| wrong(format!("can't set up TLS: {error}"));
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider.clone());
        let config = config.with_safe_default_protocol_versions().map_err(no_tls)?;
        let config = match (&self.from_ca, insecure) {
            (Some(_), true) => {
                return Err(wrong("#insecure accepts any server, so --from-ca has no effect: leave one out"));
            }
            (Some(file), false) => {
                let verifier = TrustedFile::read(file, provider.clone())?;
                config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            (None, true) => {
                let verifier = AnyCertificate(provider.signature_verification_algorithms);
                config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            (None, false) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                config.with_root_certificates(roots)
            }
        };
        let config = match &self.from_cert {
            Some(certificate) => {
                let own = identity(certificate, self.from_key.as_ref().unwrap_or(certificate), &provider)?;
                config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
            }
            None => config.with_no_client_auth(),
        };
        let name = ServerName::try_from(host.to_owned());
        let name = name
            .map_err(|_invalid| wrong(format!("no certificate can be for the host {host}: check the URL")))?;
        ClientConnection::new(Arc::new(config), name).map_err(no_tls)
    }
}

/// Explains an error of the connection, if TLS is its cause.
pub(super) fn explain(error: &io::Error) -> Option<Failure> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    let (exit, advice) = match error {
        Error::InvalidCertificate(why) if is_about_dates(why) => (
            Exit::Usage,
            "Renew it, or check this machine's clock. To accept any server, end the URL with #insecure and \
             leave out --from-ca",
        ),
        Error::InvalidCertificate(_) => (
            Exit::Usage,
            "Give --from-ca the server's own certificate, or its CA if subjectAltName has the URL's host. \
             Both need X.509 version 3. To accept any server, end the URL with #insecure and leave out --from-ca",
        ),
        Error::AlertReceived(_) => {
            (Exit::Usage, "It may need a client certificate from its CA: use --from-cert and --from-key")
        }
        _ => (Exit::Unavailable, "Only with TLS is it rediss://"),
    };
    Some(unreadable(exit, format!("{error}. {advice}")))
}

fn is_about_dates(error: &CertificateError) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

/// The client certificate with its key.
fn identity(certificate: &Path, key_file: &Path, provider: &CryptoProvider) -> Result<CertifiedKey, Failure> {
    let chain = certificates(certificate)?;
    let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).map_err(|_none| {
        unusable(
            key_file,
            "it has no key in PEM without a passphrase: name a file that has one with --from-key",
        )
    })?;
    let key = provider.key_provider.load_private_key(key).map_err(|error| unusable(key_file, error))?;
    let own = CertifiedKey::new(chain, key);
    // Other errors are left to the server. It accepts certificates of version 1, which this library can't parse.
    match own.keys_match() {
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(unusable(key_file, format!("it is not the key of {}", certificate.display())))
        }
        _ => Ok(own),
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all = CertificateDer::pem_slice_iter(&read(file)?).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| unusable(file, "it has no certificate in PEM"))
}

fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(file)
        .and_then(|open| decode::reader(open)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| unusable(file, error))? as u64 > MAX_FILE_BYTES {
        return Err(unusable(
            file,
            format!("it has more than {MAX_FILE_BYTES} bytes, too many for certificates"),
        ));
    }
    Ok(bytes)
}

fn unusable(file: &Path, why: impl Display) -> Failure {
    wrong(format!("can't use {}: {why}", file.display()))
}

/// Trusts the CAs in the file of `--from-ca`, and a server whose own certificate is in that file.
///
/// The rules of the web refuse what `openssl req -x509` makes, because it is marked as a CA and often lacks
/// `subjectAltName`. A pinned certificate needs neither an issuer nor a name: the server proves that it has the key.
#[derive(Debug)]
struct TrustedFile {
    pinned: Vec<CertificateDer<'static>>,
    web: Arc<WebPkiServerVerifier>,
}

impl TrustedFile {
    fn read(file: &Path, provider: Arc<CryptoProvider>) -> Result<Self, Failure> {
        let (pinned, mut roots) = (certificates(file)?, RootCertStore::empty());
        for certificate in &pinned {
            roots.add(certificate.clone()).map_err(|error| unusable(file, error))?;
        }
        let web = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        Ok(TrustedFile { pinned, web: web.map_err(|error| unusable(file, error))? })
    }
}

impl ServerCertVerifier for TrustedFile {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.web.verify_server_cert(certificate, intermediates, host, ocsp_response, now) {
            // The library checks the dates first, so no other error hides an expiry.
            Err(Error::InvalidCertificate(why))
                if self.pinned.contains(certificate) && !is_about_dates(&why) =>
            {
                Ok(ServerCertVerified::assertion())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.web.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.web.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.web.supported_verify_schemes()
    }
}

/// Checks nothing, as `#insecure` asks.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
