//! A report of an error and its chain of sources has each cause once.

use std::error::Error;
use std::sync::Arc;
use std::{fmt, io, iter};

use balsa_raft::raft_net::ListenError;
use balsa_raft::raft_storage::StorageError;
use balsa_raft::{BackupError, BoxError, NodeError, ReplicationError, StartError};
use balsa_raft_driver::FatalError;

/// An error of a user that leaves its cause to `source()`, as those of `anyhow` do.
#[derive(Debug)]
struct Context(io::Error);

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the context")
    }
}

impl Error for Context {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

#[test]
fn each_cause_is_reported_once() {
    let cause = || io::Error::other("the cause");
    let of_user = || BoxError::from(Context(cause()));
    let of_disk = || StorageError::io("write", "file", cause());
    let errors: [BoxError; 9] = [
        StartError::StateMachine(of_user()).into(),
        StartError::Backup { path: "file".into(), source: of_user() }.into(),
        StartError::Storage(of_disk()).into(),
        StartError::Listen(ListenError { address: "address".to_owned(), error: cause() }).into(),
        StartError::System { what: "threads", error: cause() }.into(),
        StartError::Ended(NodeError::Failed(Arc::new(FatalError::Log(of_disk())))).into(),
        ReplicationError::Encoding(of_user().into()).into(),
        BackupError::Node(ReplicationError::Snapshot(of_user().into())).into(),
        BackupError::Write(cause()).into(),
    ];

    for error in errors {
        let chain = iter::successors(Some(&*error as &dyn Error), |&error| error.source());
        let report = chain.map(ToString::to_string).collect::<Vec<_>>().join("\n");
        assert_eq!(report.matches("the cause").count(), 1, "{report}");
        assert!(error.to_string().contains("the cause"), "{error}");
    }
}
