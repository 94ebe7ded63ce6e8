//! `storectl tls init`: makes the certificates of a ring.
//!
//! The folder has the authority's certificate and key, and one folder each for nodes, clients and administrators. All
//! nodes can share one certificate, since it names the ring and not the node.

use super::files::{write, write_like};
use super::tls_status::TlsStatus;
use crate::cli::setting::path;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use thrifty_wire::text::{decode, utc};
use thrifty_wire::tls::expiry::{EXPIRES_SOON, not_after};
use thrifty_wire::tls::{self, AUTHORITY, AUTHORITY_KEY, CERTIFICATE, Holder, KEY, TOKEN};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, DnsName};
use webpki::anchor_from_trusted_cert;

/// How long the authority's certificate is valid, in days. A renewal keeps its key and its name, so the old and the
/// new one vouch for the same certificates.
const AUTHORITY_DAYS: u32 = 3650;

/// Certificates are valid from a day ago, because clocks differ.
const EARLIER: Duration = Duration::from_secs(86_400);

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Subcommand)]
pub(crate) enum Tls {
    /// Make the certificates of a ring, or renew them
    #[command(after_help = "\
Examples:
  storectl tls init certs
  storectl tls init certs --host db1.example --host 10.0.0.7     also for curl, browsers and clients of Redis there
  storectl tls init certs --host '*.db.example'                  for db1.db.example, db2.db.example and so on

Then start each node with --tls certs/node, and each tool with --tls certs/client. The directory gets:

  ca.crt     the certificate of the ring's CA, which everyone needs
  ca.key     its key: keep it where nobody else can read it, and not on the nodes
  node/      for all nodes
  client/    for programs that read and write keys
  admin/     for administrators, who may also stop and remove nodes, and compare and repair their data
  hosts      the names given with --host

Run it again to renew the certificates in these three directories, and ca.crt if it would expire before them;
this needs ca.key. Copy them to the nodes and clients, which use them without a restart.

To encrypt a ring that runs already, follow `storectl tls status`.")]
    Init(Init),
    /// Show how each node uses TLS, the clients that come without it, and the next step to turn it on or off
    Status(TlsStatus),
}

#[derive(Args)]
pub(crate) struct Init {
    /// The directory for the certificates
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// A host name or IP address at which curl, browsers and clients in other languages reach a node. localhost is
    /// always included. For Sentinel, give the host of each node. `*.db.example` stands for all names directly under
    /// db.example. May be given several times
    #[arg(long, value_name = "HOST", value_parser = host)]
    host: Vec<String>,

    /// How long the certificates are valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// The file with the names given with `--host`, so that a renewal keeps them.
const HOSTS: &str = "hosts";

fn host(text: &str) -> Result<String, String> {
    if !is_host_or_wildcard(text) {
        return Err("write a host name, an IP address or a wildcard like *.db.example, without a port".into());
    }
    Ok(text.to_owned())
}

/// Clients accept a wildcard only as the whole first label, and only before two more.
fn is_host_or_wildcard(text: &str) -> bool {
    let Some(domain) = text.strip_prefix("*.") else { return tls::is_host(text) };
    domain.contains('.') && !domain.ends_with('.') && DnsName::try_from(domain).is_ok()
}

/// The ring's name, if `--ring` is not given. `storeserver` has the same default.
const RING: &str = "thrifty";

impl Init {
    /// Makes the certificates for the ring with this name. Without a name, renews those in the folder, if there are
    /// any.
    pub(crate) fn run(&self, ring: Option<&str>) -> Result<(), Failure> {
        let known = tls::ring_of(&self.folder.join(Holder::Node.name()));
        let ring = ring.or(known.as_deref()).unwrap_or(RING);
        if let Some(known) = known.as_ref().filter(|known| *known != ring) {
            let why = format!("{} has the certificates of ring {known}", self.folder.display());
            return Err(Failure::new(
                Exit::Conflict,
                format!("{why}: choose another directory for ring {ring}"),
            ));
        }
        if !tls::is_host(&Holder::Client.host(ring)) {
            let why =
                "a certificate can't contain this ring's name: it may have letters, digits, hyphens and dots";
            return Err(Failure::new(Exit::Usage, format!("{ring}: {why}")));
        }
        let made = self.make(ring);
        made.map_err(|error| Failure::new(Exit::Unavailable, format!("{error:#}")))?;
        let folder = self.folder.display();
        let days = if self.days == 1 { "a day".into() } else { format!("{} days", self.days) };
        notice(TOOL, &format!("the certificates of ring {ring} are in {folder}, valid for {days}"));
        notice(
            TOOL,
            &format!("start each node with --tls {folder}/node, and each tool with --tls {folder}/client"),
        );
        Ok(())
    }

    fn make(&self, ring: &str) -> anyhow::Result<()> {
        fs::create_dir_all(&self.folder).with_context(|| format!("can't make {}", self.folder.display()))?;
        let now = SystemTime::now();
        let authority = authority(&self.folder, ring, now, (DAY * self.days).max(EXPIRES_SOON))?;
        // Keeps the keys out of a repository.
        let ignore = self.folder.join(".gitignore");
        if !ignore.exists() {
            write(&ignore, b"*\n", false)?;
        }
        let hosts_path = self.folder.join(HOSTS);
        let noted = match decode::file(&hosts_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("{} can't be read", hosts_path.display()))?,
        };
        let mut hosts = listed(&noted).with_context(|| hosts_path.display().to_string())?;
        hosts.extend(self.host.iter().map(String::as_str));
        let listed: String = hosts.iter().map(|host| format!("{host}\n")).collect();
        write(&hosts_path, listed.as_bytes(), false)?;
        for holder in Holder::ALL {
            let mut names = vec![holder.host(ring)];
            if holder == Holder::Node {
                names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
                names.extend(hosts.iter().map(|&host| host.to_owned()));
            }
            let mut wanted = CertificateParams::new(names).context("a --host can't be used")?;
            wanted.distinguished_name.push(DnType::CommonName, format!("{} of ring {ring}", holder.name()));
            wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            wanted.extended_key_usages = match holder {
                Holder::Node => {
                    vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
                }
                Holder::Client | Holder::Admin => vec![ExtendedKeyUsagePurpose::ClientAuth],
            };
            wanted.use_authority_key_identifier_extension = true;
            valid(&mut wanted, now, self.days);
            let key = KeyPair::generate()?;
            let certificate = wanted.signed_by(&key, &authority)?;
            // The new files replace the old ones only if they can be used.
            let folder = self.folder.join(holder.name());
            let new = folder.with_extension("new");
            for folder in [&folder, &new] {
                fs::create_dir_all(folder).with_context(|| format!("can't make {}", folder.display()))?;
            }
            let files = [
                (AUTHORITY, fs::read(self.folder.join(AUTHORITY))?),
                (KEY, key.serialize_pem().into_bytes()),
                (CERTIFICATE, certificate.pem().into_bytes()),
            ];
            for (name, bytes) in files {
                write_like(&folder.join(name), &new.join(name), &bytes, name == KEY)?;
            }
            tls::Tls::open(&new).context("the new certificate can't be used")?;
            // A program that reads the files meanwhile keeps the old ones, because the new key doesn't belong to the
            // old certificate.
            for name in [AUTHORITY, KEY, CERTIFICATE] {
                fs::rename(new.join(name), folder.join(name))
                    .with_context(|| format!("can't replace {name}"))?;
            }
            fs::remove_dir(&new)?;
        }
        Ok(())
    }
}

/// The names in the file `hosts`, which people may have edited.
fn listed(text: &str) -> anyhow::Result<BTreeSet<&str>> {
    let mut names = BTreeSet::new();
    for (at, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        for name in line.split([',', ' ', '\t']).filter(|name| !name.is_empty()) {
            if !is_host_or_wildcard(name) {
                bail!("line {}: {name:?} is no host name or IP address", at + 1);
            }
            names.insert(name);
        }
    }
    Ok(names)
}

/// The ring's authority. It is made if the folder is new, and renewed if it expires within the time that is `needed`.
fn authority(
    folder: &Path,
    ring: &str,
    now: SystemTime,
    needed: Duration,
) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let (certificate, path) = (folder.join(AUTHORITY), folder.join(AUTHORITY_KEY));
    let key = match decode::file(&path) {
        Ok(pem) => KeyPair::from_pem(&pem).with_context(|| format!("{} is damaged", path.display()))?,
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("{} can't be read", path.display()));
        }
        Err(_) if certificate.exists() || folder.join(Holder::Node.name()).exists() => bail!(
            "{} is missing, and only its holder can make certificates for this ring: put it back, or choose another \
             directory for a new CA",
            path.display()
        ),
        Err(_) => {
            let new = KeyPair::generate()?;
            write(&path, new.serialize_pem().as_bytes(), true)?;
            new
        }
    };
    let mut wanted = CertificateParams::default();
    wanted.distinguished_name.push(DnType::CommonName, format!("authority of ring {ring}"));
    wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // By default it follows from the key, and browsers refuse a second certificate with the same number.
    wanted.serial_number = Some(rand::random::<u64>().into());
    valid(&mut wanted, now, AUTHORITY_DAYS);
    let new = wanted.self_signed(&key)?;
    let pem = match decode::file(&certificate) {
        Ok(pem) => pem,
        // An earlier run was interrupted, or the file was lost. With the same key and name, a new one is as good.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            write(&certificate, new.pem().as_bytes(), false)?;
            return Ok(Issuer::new(wanted, key));
        }
        Err(error) => return Err(error).with_context(|| format!("{} can't be read", certificate.display())),
    };
    let damaged = || format!("{} is damaged", certificate.display());
    let issuer = Issuer::from_ca_cert_pem(&pem, key).with_context(damaged)?;
    let expires = not_after(&CertificateDer::from_pem_slice(pem.as_bytes()).with_context(damaged)?);
    if expires.as_secs() >= (now.duration_since(UNIX_EPOCH)? + needed).as_secs() {
        return Ok(issuer);
    }
    let told = if is_replaced_by(pem.as_bytes(), new.der()) {
        // The original comes last, so that the next run completes one that was interrupted.
        for copy in copies_of_users(folder, new.der()).chain([certificate.clone()]) {
            write(&copy, new.pem().as_bytes(), false)?;
        }
        "is renewed, too, and vouches for the same certificates: copy it to all who have the old one, also to users \
         and browsers"
            .into()
    } else {
        format!(
            "expires at {}, and the new certificates end with it. This command has not made it, so it can't renew it: \
             get a new one from its issuer, put it there, and run this again",
            utc(expires.as_millis() as u64)
        )
    };
    notice(TOOL, &format!("{} {told}", certificate.display()));
    Ok(issuer)
}

/// Whether a file has only one certificate, and that has the same name and key as the `new` one.
fn is_replaced_by(pem: &[u8], new: &CertificateDer<'_>) -> bool {
    let all = Vec::from_iter(CertificateDer::pem_slice_iter(pem));
    matches!(&all[..], [Ok(old)] if anchor_from_trusted_cert(old) == anchor_from_trusted_cert(new))
}

/// The copies of this authority's certificate that `storectl user` has saved in the directories in a folder.
fn copies_of_users(folder: &Path, new: &CertificateDer<'_>) -> impl Iterator<Item = PathBuf> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let copies = all.filter(|it| it.join(TOKEN).exists()).map(|it| it.join(AUTHORITY));
    copies.filter(|copy| decode::file(copy).is_ok_and(|pem| is_replaced_by(pem.as_bytes(), new)))
}

fn valid(wanted: &mut CertificateParams, now: SystemTime, days: u32) {
    wanted.not_before = (now - EARLIER).into();
    wanted.not_after = (now + DAY * days).into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_the_first_label_before_a_domain() {
        assert_eq!(listed("*.db.example").unwrap(), BTreeSet::from(["*.db.example"]));
        for wrong in
            ["*", "*.", "*.example", "*.example.", "db*.db.example", "a.*.example", "*.*.a.b", "*.10.0.0.7"]
        {
            assert!(host(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn hosts_are_read_as_people_list_them() {
        let text = "db.example, db2.example\r\n# spare\n10.0.0.7 ::1\n\n";
        assert_eq!(listed(text).unwrap(), BTreeSet::from(["db.example", "db2.example", "10.0.0.7", "::1"]));
        assert!(listed("a\nb:80\n").unwrap_err().to_string().contains("line 2: \"b:80\""));
    }
}
