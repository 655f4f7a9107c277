//! Generates test certificates.
#![allow(clippy::unwrap_used)]

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new() -> TempDir {
        static LAST: AtomicU32 = AtomicU32::new(0);
        let number = LAST.fetch_add(1, Ordering::Relaxed);
        let name = format!("fairlock-tls-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir_all(&path).unwrap();
        TempDir(path)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

pub struct CertOptions {
    pub names: Vec<String>,
    pub expired: bool,
    pub expiry_year: i32,
    pub purposes: Vec<ExtendedKeyUsagePurpose>,
}

impl Default for CertOptions {
    fn default() -> CertOptions {
        CertOptions {
            names: vec!["localhost".into(), "127.0.0.1".into(), "::1".into()],
            expired: false,
            expiry_year: 4096,
            purposes: Vec::new(),
        }
    }
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Authority {
            issuer: Issuer::new(params, key),
            pem,
        }
    }

    pub fn write(&self, path: &Path) {
        fs::write(path, &self.pem).unwrap();
    }

    pub fn issue(&self, options: CertOptions, certificate: &Path, key: &Path) {
        let own = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(options.names).unwrap();
        params.extended_key_usages = options.purposes;
        if options.expired {
            params.not_before = date_time_ymd(2000, 1, 1);
            params.not_after = date_time_ymd(2001, 1, 1);
        } else {
            params.not_after = date_time_ymd(options.expiry_year, 1, 1);
        }
        let signed = params.signed_by(&own, &self.issuer).unwrap();
        fs::write(certificate, signed.pem()).unwrap();
        fs::write(key, own.serialize_pem()).unwrap();
    }
}

/// Writes a `.pem` and a `.key` for `server`, `client`, `expired` and `elsewhere` (another host
/// name), all signed by `ca.pem`, and for `stranger`, signed by `other-ca.pem`.
pub fn write_all(file: impl Fn(&str) -> PathBuf) {
    let [ca, other] = [Authority::new("test ca"), Authority::new("other ca")];
    ca.write(&file("ca.pem"));
    other.write(&file("other-ca.pem"));
    let issue = |authority: &Authority, name: &str, options: CertOptions| {
        let key = file(&format!("{name}.key"));
        authority.issue(options, &file(&format!("{name}.pem")), &key);
    };
    issue(&ca, "server", CertOptions::default());
    issue(
        &ca,
        "client",
        CertOptions {
            names: vec!["a client".into()],
            purposes: vec![ExtendedKeyUsagePurpose::ClientAuth],
            ..CertOptions::default()
        },
    );
    issue(
        &ca,
        "expired",
        CertOptions {
            expired: true,
            ..CertOptions::default()
        },
    );
    issue(
        &ca,
        "elsewhere",
        CertOptions {
            names: vec!["db.example".into()],
            ..CertOptions::default()
        },
    );
    issue(&other, "stranger", CertOptions::default());
}
