//! Checks the certificates that a process has loaded, and the files that it has loaded them from.
//!
//! Open connections outlive a certificate. Without this check, a certificate that has expired or
//! was badly renewed could go unnoticed until a connection has to be made again.

use std::time::Duration;

use synod_link::{CertificateFault, gateway_certificate_fault, peer_certificate_fault};
use synod_process::Network;
use synod_protocol::{FileReport, RoleProblem};

/// How long the result of a check is reused. Monitors may request it several times a second.
const MAX_AGE: Duration = Duration::from_secs(2);

/// The latest check of one role's certificates.
#[derive(Debug, Default)]
pub(crate) struct CertificateCheck {
    valid_until: Duration,
    peer: Option<CertificateFault>,
    gateway: Option<CertificateFault>,
    /// Whether this role's certificate has ever passed the checks that the role applies to its
    /// peers' certificates.
    has_passed_own_rules: bool,
}

impl CertificateCheck {
    pub(crate) fn refresh(&mut self, now: Duration, network: &Network) {
        if now < self.valid_until {
            return;
        }

        // To predict whether peers would accept this role's certificate, check it as if it were a
        // peer's. A failure alone proves nothing, because peers may be configured with other CAs or
        // allowed names. So report a fault only if an earlier certificate passed the check.
        let refusal = synod_link::refusal_by_own_rules(network.cluster(), network.node);
        let has_passed_own_rules = self.has_passed_own_rules || refusal.is_none();
        let has_peers = network.cluster().addresses().len() > 1;
        let bad_renewal =
            if has_passed_own_rules && has_peers { refusal.map(CertificateFault::Refused) } else { None };

        *self = CertificateCheck {
            has_passed_own_rules,
            valid_until: now + MAX_AGE,
            peer: peer_certificate_fault(network.cluster(), network.node).or(bad_renewal),
            gateway: gateway_certificate_fault(network.cluster()),
        };
    }

    /// Runs the first check, even if no report is requested. This records whether the original
    /// certificate passes, so that a bad renewal can be detected later.
    pub(crate) fn begin(&mut self, now: Duration, network: &Network) {
        if self.valid_until.is_zero() {
            self.refresh(now, network);
        }
    }

    /// The reason why peers would refuse a new connection from this role. `None` if all roles share
    /// one address, because there are no remote peers then.
    pub(crate) fn lockout(&self, network: &Network) -> Option<RoleProblem> {
        let problem = match self.peer.as_ref()? {
            CertificateFault::Expired(_) => RoleProblem::ExpiredCertificate,
            CertificateFault::Refused(_) => RoleProblem::RefusedCertificate,
            // The process still uses its old, working credentials, so it isn't locked out. If this
            // counted as a problem, copying one bad file to all members would take them all out of
            // a load balancer.
            CertificateFault::Unloadable(_) | CertificateFault::DeferredTrust => return None,
        };
        (network.cluster().addresses().len() > 1).then_some(problem)
    }

    /// The part of the report that concerns certificates.
    pub(crate) fn report(&self) -> FileReport {
        // If the gateway's certificates can't be loaded, the server would start none of its roles.
        // So this fault is also reported as a fault of the role's own certificate.
        let of_gateway = self.gateway.as_ref().filter(|it| matches!(it, CertificateFault::Unloadable(_)));
        let of_gateway = of_gateway.map(|fault| format!("its gateway has a certificate problem: {fault}"));

        FileReport {
            peer_certificate: self.peer.as_ref().map(ToString::to_string).or(of_gateway),
            gateway_certificate: self.gateway.as_ref().map(ToString::to_string),
            ..FileReport::default()
        }
    }
}
