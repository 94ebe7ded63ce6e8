//! Certificates for tests.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "only tests call this")]

use super::{AUTHORITY, CERTIFICATE, KEY, Tls};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use std::time::{Duration, SystemTime};

pub(super) const DAY: Duration = Duration::from_secs(86_400);

/// Opens a new folder whose certificate lists these host names, and is valid in this time.
pub(super) fn open(hosts: &[&str], from: SystemTime, to: SystemTime) -> Result<Tls, String> {
    let (folder, mut authority) = (tempfile::tempdir().unwrap(), CertificateParams::default());
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let write = |name, pem: String| std::fs::write(folder.path().join(name), pem).unwrap();
    write(AUTHORITY, authority.self_signed(&key).unwrap().pem());
    let issuer = Issuer::new(authority, key);
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let (mut own, key) = (CertificateParams::new(hosts).unwrap(), KeyPair::generate().unwrap());
    (own.not_before, own.not_after) = (from.into(), to.into());
    write(CERTIFICATE, own.signed_by(&key, &issuer).unwrap().pem());
    write(KEY, key.serialize_pem());
    #[cfg(unix)]
    std::fs::set_permissions(folder.path().join(KEY), std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .unwrap();
    Tls::open(folder.path().to_str().unwrap()).map_err(|error| error.to_string())
}

/// The certificate of a node, from an authority of its own.
pub fn node() -> Tls {
    let now = SystemTime::now();
    open(&["node.a.ring.internal"], now - DAY, now + DAY).unwrap()
}
