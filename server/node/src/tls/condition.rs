//! What the tasks that supply certificates report to the readiness check and the status.

/// A task that keeps a certificate current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Supplier {
    /// Reloads the files.
    Files,
    /// Installs the cluster's shared certificate.
    Cluster,
    /// Installs the certificate from an ACME authority.
    Acme,
    /// Checks that clients can accept the certificate of the reloaded files.
    Renewal,
}

/// The state of one supplier's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Why the server is not ready, if clients could not keep trusting its present certificate.
    pub awaited: Option<&'static str>,
    /// What needs the operator's attention.
    pub problem: Option<Problem>,
}

/// A problem with a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// What is wrong.
    pub message: String,
    /// What the operator should do.
    pub remedy: &'static str,
}
