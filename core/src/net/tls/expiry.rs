//! Reads the expiry time of a certificate, which rustls does not expose.
//!
//! Only the path to that field is decoded (RFC 5280, section 4.1). A parser of whole certificates
//! rejects some that rustls accepts, such as one whose extension is identified by a UUID.

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode, Tag, Tagged};
use rustls::pki_types::CertificateDer;

/// Returns the expiry time in seconds since the Unix epoch, or `None` if it cannot be decoded.
pub(super) fn not_after(certificate: &CertificateDer<'_>) -> Option<u64> {
    let certificate = AnyRef::from_der(certificate).ok()?;
    let to_be_signed = fields(certificate)?.next()?;

    // The validity is the third sequence, after the signature algorithm and the issuer. Counting
    // only sequences skips the serial number and the version, which is optional.
    let validity = fields(to_be_signed)?
        .filter(|field| field.tag() == Tag::Sequence)
        .nth(2)?;
    let not_after = fields(validity)?.nth(1)?;

    let time = match not_after.tag() {
        Tag::UtcTime => UtcTime::try_from(not_after).ok()?.to_date_time(),
        _ => GeneralizedTime::try_from(not_after).ok()?.to_date_time(),
    };
    Some(time.unix_duration().as_secs())
}

/// Returns the fields of a sequence, without decoding their contents.
fn fields(sequence: AnyRef<'_>) -> Option<impl Iterator<Item = AnyRef<'_>>> {
    let fields: Vec<AnyRef<'_>> = sequence.decode_as().ok()?;
    Some(fields.into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::pem::PemObject;

    /// Has the extension 2.25.329800735698586629295641978511506172918.
    const WITH_UUID_EXTENSION: &str = "\
-----BEGIN CERTIFICATE-----
MIIBCDCBu6ADAgECAhQ9wHEHs6N9Z7x+VdIc/3B+AqL9NTAFBgMrZXAwDDEKMAgG
A1UEAwwBYTAeFw0yNzAxMDQxNzUwNTdaFw0zNzAxMDExNzUwNTdaMAwxCjAIBgNV
BAMMAWEwKjAFBgMrZXADIQBbGQr81Ql6Sbw30Szo8J3e9LLstBticNSBBEuUb1F8
U6MvMC0wDwYDVR0TAQH/BAUwAwEB/zAaBhRpg/Cdp+vP3uDHoaeywJSMyPnXdgQC
BQAwBQYDK2VwA0EArYiwuluPfSGPgTQUXKnWzd6fcN6VfAlF5w6HO1qG4w8h67aX
9kOB84KrMvKRnnGFlnvnI1CvkFBeYJVQRdjLDg==
-----END CERTIFICATE-----
";

    #[test]
    fn ignores_unusual_extension() {
        let certificate = CertificateDer::from_pem_slice(WITH_UUID_EXTENSION.as_bytes()).unwrap();
        // 2037-01-01 17:50:57 UTC.
        assert_eq!(not_after(&certificate), Some(2_114_445_057));
    }
}
