//! The versions that a node reports to clients.

/// The version of etcd's API that Balsa implements. Clients use it to decide which requests they
/// may send.
pub const API_VERSION: &str = "3.7.0";
/// [`API_VERSION`] without the patch version, for metrics.
pub(crate) const CLUSTER_VERSION: &str = "3.7";
/// The version of Balsa.
pub const BALSA_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The body of `/version`: etcd's fields, and Balsa's own version.
pub(crate) fn json() -> String {
    let api = API_VERSION;
    let own = BALSA_VERSION;
    format!(r#"{{"etcdserver":"{api}","etcdcluster":"{api}","storage":"{api}","balsa":"{own}"}}"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_version_is_that_of_the_api() {
        assert_eq!(API_VERSION.rsplit_once('.').map(|(level, _)| level), Some(CLUSTER_VERSION));
    }
}
