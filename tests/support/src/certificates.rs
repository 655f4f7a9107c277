//! Generates test certificates.
#![allow(clippy::unwrap_used)]

pub use rcgen::ExtendedKeyUsagePurpose;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    /// The chain from this authority up to, but without, the root. It follows each issued
    /// certificate.
    intermediates: String,
}

/// The contents of a certificate.
pub struct CertOptions {
    /// The host names and IP addresses.
    pub names: Vec<String>,
    /// When it expires.
    pub expiry: Expiry,
    /// The allowed uses, or any if empty.
    pub purposes: Vec<ExtendedKeyUsagePurpose>,
}

/// When a certificate expires.
pub enum Expiry {
    /// It has expired long ago.
    Past,
    /// At the start of this year.
    Year(i32),
    /// This long after it is issued.
    After(Duration),
}

impl Default for CertOptions {
    fn default() -> CertOptions {
        CertOptions {
            names: vec!["localhost".into(), "127.0.0.1".into(), "::1".into()],
            // The default of `rcgen`, which means never in practice.
            expiry: Expiry::Year(4096),
            purposes: Vec::new(),
        }
    }
}

impl Authority {
    /// Generates a self-signed authority.
    pub fn new(name: &str) -> Authority {
        let key = KeyPair::generate().unwrap();
        let params = authority_params(name);
        let pem = params.self_signed(&key).unwrap().pem();

        Authority {
            issuer: Issuer::new(params, key),
            pem,
            intermediates: String::new(),
        }
    }

    /// Generates an authority below this one, which expires at the start of `expiry_year`.
    #[must_use]
    pub fn intermediate(&self, name: &str, expiry_year: i32) -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = authority_params(name);
        params.not_after = date_time_ymd(expiry_year, 1, 1);
        let pem = params.signed_by(&key, &self.issuer).unwrap().pem();

        Authority {
            issuer: Issuer::new(params, key),
            intermediates: pem.clone() + &self.intermediates,
            pem,
        }
    }

    /// Writes the authority's certificate.
    pub fn write(&self, path: &Path) {
        fs::write(path, &self.pem).unwrap();
    }

    /// Writes a new key and its certificate chain.
    pub fn issue(&self, options: CertOptions, certificate: &Path, key: &Path) {
        let key_pair = KeyPair::generate().unwrap();

        let mut params = CertificateParams::new(options.names).unwrap();
        params.extended_key_usages = options.purposes;
        match options.expiry {
            Expiry::Past => {
                params.not_before = date_time_ymd(2000, 1, 1);
                params.not_after = date_time_ymd(2001, 1, 1);
            }
            Expiry::Year(year) => params.not_after = date_time_ymd(year, 1, 1),
            Expiry::After(lifetime) => params.not_after = (SystemTime::now() + lifetime).into(),
        }

        let signed = params.signed_by(&key_pair, &self.issuer).unwrap();
        fs::write(certificate, signed.pem() + &self.intermediates).unwrap();
        fs::write(key, key_pair.serialize_pem()).unwrap();
    }
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Like [`write_self_signed`], with an RSA key.
pub fn write_rsa(bits: u32, certificate: &Path, key: &Path) {
    write_self_signed(&format!("rsa:{bits}"), certificate, key);
}

/// Writes a key and a self-signed certificate for 127.0.0.1, which also serves as its CA file.
/// `kind` has the arguments of `openssl req -newkey`.
pub fn write_self_signed(kind: &str, certificate: &Path, key: &Path) {
    let mut command = Command::new("openssl");
    command.args(["req", "-x509", "-nodes", "-subj", "/CN=node"]);
    command.arg("-newkey").args(kind.split(' '));
    command.args(["-addext", "basicConstraints=CA:FALSE"]);
    command.args(["-addext", "subjectAltName=IP:127.0.0.1"]);
    command.arg("-out").arg(certificate).arg("-keyout").arg(key);

    let output = command.output().expect("run openssl");
    assert!(output.status.success(), "{output:?}");
}

/// Writes a `.pem` and a `.key` for `server`, `client`, `expired` and `elsewhere` (another host
/// name), all signed by `ca.pem`, and for `stranger`, signed by `other-ca.pem`.
pub fn write_all(dir: &Path) {
    let file = |name: &str| dir.join(name);
    let ca = Authority::new("test ca");
    let other = Authority::new("other ca");
    ca.write(&file("ca.pem"));
    other.write(&file("other-ca.pem"));

    let issue = |authority: &Authority, name: &str, options: CertOptions| {
        let key = file(&format!("{name}.key"));
        authority.issue(options, &file(&format!("{name}.pem")), &key);
    };

    issue(&ca, "server", CertOptions::default());
    issue(&other, "stranger", CertOptions::default());

    let client = CertOptions {
        names: vec!["a client".into()],
        purposes: vec![ExtendedKeyUsagePurpose::ClientAuth],
        ..CertOptions::default()
    };
    issue(&ca, "client", client);

    let expired = CertOptions {
        expiry: Expiry::Past,
        ..CertOptions::default()
    };
    issue(&ca, "expired", expired);

    let elsewhere = CertOptions {
        names: vec!["db.example".into()],
        ..CertOptions::default()
    };
    issue(&ca, "elsewhere", elsewhere);
}
