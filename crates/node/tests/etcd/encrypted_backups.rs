//! Encrypted backups can be restored without Balsa, with the tools of age and etcd.

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::Running;
use balsa_testkit::wait::until_blocking;

use crate::programs::{QUICK, etcd, run, stop, succeed, use_dirs};

#[tokio::test(flavor = "multi_thread")]
async fn age_opens_a_backup_and_etcd_restores_it() {
    let mut cluster = Cluster::start(1, &QUICK).await;
    let home = cluster.directory().to_owned();
    let endpoint = cluster.endpoints().remove(0);
    let client = format!("kvctl --endpoints {endpoint}");
    // The value fills several chunks of an age file.
    succeed(&home, "age-keygen -o key; seq -s, 150000 | tr -d '\\n' >value");
    succeed(&home, &format!("{client} put large <value"));
    succeed(&home, &format!("{client} snapshot save saved.age --backup-key-file key"));

    let record = format!("backup record {0}/archive --backup-key-file {0}/key", home.display());
    let recorder = Running::start(&kvctl(), &endpoint, &record);
    let restore = "kvctl backup restore archive restored.age --backup-key-file key";
    until_blocking("a backup", || run(&home, restore));
    drop(recorder);
    stop(&mut cluster);

    succeed(&home, "age -d -i key -o saved.db saved.age");
    succeed(&home, "age -d -i key -o restored.db restored.age");
    succeed(&home, "for part in archive/parts/*; do age -d -i key $part | zstd -d; done >parts.db");
    for name in ["saved", "restored", "parts"] {
        let peer = cluster.peer_url(0);
        let restore = format!(
            "etcdutl snapshot restore {name}.db --data-dir {name}1 --name n1 --initial-cluster \
             n1={peer} --initial-advertise-peer-urls {peer}"
        );
        succeed(&home, &restore);
        use_dirs(&mut cluster, &etcd(), name);
        cluster.start_all().await;
        let get = format!("etcdctl --endpoints {endpoint} get large --print-value-only");
        succeed(&home, &format!("{get} | tr -d '\\n' | cmp - value"));
        stop(&mut cluster);
    }

    succeed(&home, "age -e -i key -o again.age saved.db; age -e -a -i key -o text.age saved.db");
    succeed(&home, "balsa restore again.age --backup-key-file key");
    let errors = run(&home, "balsa restore text.age --backup-key-file key").unwrap_err();
    assert!(errors.contains("decrypt it with `age -d`"), "{errors}");
}
