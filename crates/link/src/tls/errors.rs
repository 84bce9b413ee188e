//! Translates rustls's errors into messages for operators, and marks those that a retry can't fix.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, OtherError};

/// A configuration error that a retry can't fix: the two sides differ in their `tls` setting, or a
/// certificate is refused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Mismatch(pub(crate) String);

impl From<Mismatch> for io::Error {
    fn from(mismatch: Mismatch) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, mismatch)
    }
}

/// The peer's certificate is trusted, but names another process than the one that was dialed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnexpectedName(String);

/// The error for refusing a certificate when rustls has no error variant for the reason.
pub(super) fn refusal(why: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(Mismatch(why)))).into()
}

/// Converts a TLS error to an I/O error. The result wraps a [`Mismatch`] if either side doesn't
/// trust the other's CA, if the peer reports that this side's certificate has expired, or if the
/// peer doesn't speak TLS.
pub(crate) fn to_io_error(error: &rustls::Error) -> io::Error {
    use AlertDescription::{CertificateExpired, DecryptError, UnknownCA};
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )
        | rustls::Error::AlertReceived(CertificateExpired | DecryptError | UnknownCA)
        | rustls::Error::InvalidMessage(_) => Mismatch(describe(error)).into(),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => io::Error::new(ErrorKind::InvalidData, UnexpectedName(describe(error))),
        _ => io::Error::new(ErrorKind::InvalidData, describe(error)),
    }
}

/// Describes a TLS error from the point of view of the process in which it occurred.
pub(crate) fn describe(error: &rustls::Error) -> String {
    use rustls::Error as Tls;
    let description = match error {
        Tls::InvalidCertificate(error) => match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the certificate has expired"
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the certificate isn't valid yet; check the clocks of both hosts"
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the certificate is signed by a CA that isn't in ca.pem or the trusted CA file"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "the certificate has another name than expected, so another process answers at this address"
            }
            CertificateError::BadEncoding => {
                "the certificate, or one of its dates or extensions, is malformed: issue it again"
            }
            CertificateError::Revoked => "the certificate is on the revocation list",
            CertificateError::Other(why) if why.0.is::<Mismatch>() => return why.to_string(),
            other => return format!("the certificate is invalid: {other}"),
        },
        Tls::AlertReceived(AlertDescription::CertificateExpired) => {
            "the other side reports that this process's certificate has expired"
        }
        Tls::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the other side doesn't trust the CA of this process's certificate"
        }
        Tls::AlertReceived(AlertDescription::CertificateUnknown) => {
            "the other side refused this process's certificate; see its log for the cause"
        }
        Tls::AlertReceived(alert) => return format!("the other side refused the TLS handshake: {alert:?}"),
        Tls::InvalidMessage(_) => {
            "the other side doesn't use TLS; both need the same `tls` in their cluster file"
        }
        Tls::NoCertificatesPresented => "the other side presented no certificate",
        other => return other.to_string(),
    };
    description.into()
}
