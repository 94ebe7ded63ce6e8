//! TLS to the source: whom the import trusts, and how it proves who it is.

use super::{unreadable, wrong};
use crate::cli::setting::path;
use crate::cli::{Exit, Failure};
use crate::tools::storectl::data::import::lines::BYTE_ORDER_MARK;
use clap::Args;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore,
    SignatureScheme, StreamOwned,
};

/// The largest file with certificates. All public authorities together take a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A socket with TLS. The handshake is a part of the first request.
pub(super) type Stream = StreamOwned<ClientConnection, TcpStream>;

/// The files for TLS to a Redis. `--tls` is for the ring.
#[derive(Args, Clone, Default, Debug)]
pub(in super::super::super) struct Certificates {
    /// For --from rediss://: trust only the authorities in this PEM file, instead of those of the system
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
        let config = match insecure {
            true if self.from_ca.is_some() => {
                return Err(wrong("#insecure accepts any server, so --from-ca has no effect: leave one out"));
            }
            true => {
                let verifier = AnyCertificate(provider.signature_verification_algorithms);
                config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            false => config.with_root_certificates(self.authorities()?),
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

    fn authorities(&self) -> Result<RootCertStore, Failure> {
        let mut roots = RootCertStore::empty();
        match &self.from_ca {
            Some(file) => {
                for certificate in certificates(file)? {
                    roots.add(certificate).map_err(|error| unusable(file, error))?;
                }
            }
            None => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        }
        Ok(roots)
    }
}

/// Explains an error of the connection, if TLS is its cause.
pub(super) fn explain(error: &io::Error) -> Option<Failure> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    let (exit, advice) = match error {
        Error::InvalidCertificate(_) => {
            (Exit::Usage, "Name its authority with --from-ca, and use the host that its certificate has")
        }
        Error::AlertReceived(_) => (
            Exit::Usage,
            "It may need a client certificate from its authority: use --from-cert and --from-key",
        ),
        _ => (Exit::Unavailable, "Only with TLS is it rediss://"),
    };
    Some(unreadable(exit, format!("{error}. {advice}")))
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
    let read = File::open(file).and_then(|open| open.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| unusable(file, error))? as u64 > MAX_FILE_BYTES {
        return Err(unusable(
            file,
            format!("it has more than {MAX_FILE_BYTES} bytes, too many for certificates"),
        ));
    }
    Ok(bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&bytes).to_vec())
}

fn unusable(file: &Path, why: impl Display) -> Failure {
    wrong(format!("can't use {}: {why}", file.display()))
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
