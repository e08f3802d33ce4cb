//! An encrypted archive reveals nothing, needs its keys, and survives their rotation.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io};

use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use aws_lc_rs::digest::{SHA256, digest};
use balsa_backup::bytes::Bytes;
use balsa_backup::{Archive, Error, KeyFile, RestorePoint, SnapshotFile, Standby};
use tokio::time::sleep;

use crate::directed::{assert_fails, cut_over};
use crate::world::{World, restore, simulate};

pub(crate) const OLD: usize = 0;
const NEW: usize = 1;

#[expect(deprecated, reason = "`age-keygen` writes this kind of key")]
static KEYS: LazyLock<[Identity; 2]> = LazyLock::new(|| [(); 2].map(|()| Identity::generate()));

const AGE_MAGIC: &[u8] = b"age-encryption.org/v1";
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// The tests' keys, values, roles and reasons for a halt contain these texts.
const SECRETS: [&str; 4] = ["secret", "value ", "auditors", "another history"];

/// The plain archive shows that the search finds what is there.
#[test]
fn no_object_reveals_a_name_or_a_value() {
    for keys in [None, key_file(&[OLD])] {
        simulate(async {
            let is_encrypted = keys.is_some();
            let mut world = recorded(keys).await;
            world.add_role("auditors");
            until_snapshots(&world, 2).await;

            // A rebuild, a halt and its acceptance each add their own kind of segment.
            world.rebuild_source().await.unwrap();
            write(&world).await;
            world.wipe_source();
            world.put("secret of another cluster");
            world.until("a halt", async || world.journal.has_logged("halted")).await;
            world.accept().await.unwrap();
            write(&world).await;

            let visible: Vec<u8> =
                objects(&world).values().flat_map(|object| readable(object)).collect();
            for secret in SECRETS {
                assert_eq!(find(&visible, secret.as_bytes()).is_none(), is_encrypted, "{secret}");
            }
        });
    }
}

#[test]
fn every_revision_stays_restorable_while_keys_are_introduced_and_rotated() {
    simulate(async {
        let mut world = recorded(None).await;
        let first = world.revision();
        assert!(world.create_standby().await);

        for (keys, snapshots) in [(&[OLD][..], 2), (&[OLD, NEW], 3)] {
            let before = objects(&world);
            world.recorder = None;
            world.put("secret while the recorder is down");
            world.keys = key_file(keys);
            world.start_follower();
            world.start_recorder();
            write(&world).await;
            until_snapshots(&world, snapshots).await;
            write(&world).await;

            for (name, object) in objects(&world) {
                let is_new = !before.contains_key(&name);
                assert!(!is_new || decrypt(&object, keys[keys.len() - 1]).is_some(), "{name}");
            }
        }
        assert_eq!(snapshot_keys(&world).await, [None, Some(key_id(OLD)), Some(key_id(NEW))]);

        for revision in first..=world.revision() {
            let point = RestorePoint::Revision(revision);
            let (_, state) = restore(&world.frozen_archive(), point, None).await.unwrap();
            assert!(state.0 == revision && world.has_had(&[&state]), "{revision}");
        }
        world.until_followed().await;

        // Once the old objects have expired, the old key is not needed.
        world.archive().prune(Duration::ZERO).await.unwrap();
        world.keys = key_file(&[NEW]);
        world.start_recorder();
        world.start_follower();
        write(&world).await;
        world.archive().check_all_keys().await.unwrap();
        assert_eq!(cut_over(&world).await.unwrap(), world.revision());
    });
}

#[test]
fn a_lost_key_costs_only_what_it_has_encrypted() {
    simulate(async {
        let mut world = recorded(key_file(&[OLD])).await;
        let early = RestorePoint::Revision(world.revision() - 1);
        world.keys = key_file(&[OLD, NEW]);
        world.start_recorder();
        until_snapshots(&world, 2).await;
        write(&world).await;

        let file = tempfile::NamedTempFile::new().unwrap();
        let only = |key| world.frozen_archive().with_keys(key_file(&[key]));
        restore(&only(NEW), RestorePoint::Latest, None).await.unwrap();
        assert_fails(&restore(&only(NEW), early, None).await, &key_id(OLD));
        assert_fails(&only(NEW).check_all_keys().await, &key_id(OLD));
        assert!(only(NEW).verify().await.unwrap().problems[0].to_string().contains(&key_id(OLD)));

        restore(&only(OLD), early, None).await.unwrap();
        assert_fails(&restore(&only(OLD), RestorePoint::Latest, None).await, &key_id(NEW));
        assert_fails(&only(OLD).download(file.path(), &mut |_| {}).await, &key_id(NEW));
    });
}

#[test]
fn a_missing_or_wrong_key_fails_everything_and_changes_nothing() {
    simulate(async {
        let mut world = recorded(key_file(&[OLD])).await;
        assert!(world.create_standby().await);
        world.until_followed().await;
        world.follower = None;
        world.recorder = None;
        let before = objects(&world);

        for (keys, why) in [(None, "--backup-key-file".to_owned()), (key_file(&[NEW]), key_id(OLD))]
        {
            world.keys = keys;
            let archive = world.archive();
            let directory = tempfile::tempdir().unwrap();
            let standby = world.standby.clone().unwrap();
            world.start_recorder();

            let outcomes = [
                Err(world.recorder.take().unwrap().wait().await),
                archive.list().await.map(drop),
                archive.verify().await.map(drop),
                archive.prune(Duration::ZERO).await.map(drop),
                archive.accept_history(None).await.map(drop),
                archive.plan_rebuild().await.map(drop),
                archive.download(&directory.path().join("db"), &mut |_| {}).await.map(drop),
                restore(&archive, RestorePoint::Latest, None).await.map(drop),
                world.prepare_rebuild().await.map(drop),
                Standby::new(&standby, &|_| {}).follow(&archive).await,
                cut_over(&world).await.map(drop),
            ];
            for outcome in &outcomes {
                assert_fails(outcome, &why);
            }
            assert!(objects(&world) == before);
            assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
            let source = world.source.lock();
            assert!(source.is_up() && source.fences.is_empty());
        }

        assert!(matches!(world.force_promotion(false).await, Err(Error::Key(_))));
        assert!(objects(&world) == before);
    });
}

#[test]
fn an_archive_that_has_lost_its_marker_still_takes_no_plain_data() {
    simulate(async {
        let mut world = recorded(key_file(&[OLD])).await;
        world.keys = None;
        world.start_recorder();
        world.objects.all.lock().unwrap().remove("balsa-archive");
        let before = objects(&world);

        assert!(matches!(world.recorder.take().unwrap().wait().await, Error::Key(_)));
        assert!(objects(&world) == before);
    });
}

#[test]
fn a_changed_truncated_or_swapped_object_is_detected() {
    simulate(async {
        let mut world = recorded(key_file(&[OLD])).await;
        write(&world).await;
        world.recorder = None;
        let other = recorded(key_file(&[OLD])).await;
        other.add_role("makes the snapshot differ");
        until_snapshots(&other, 2).await;
        write(&other).await;
        let original = objects(&world);
        let foreign = objects(&other);

        // A restore begins after the segment that its snapshot is named after.
        let is_needed = |name: &&String| name.contains('/') && *name != "segments/000000000001";
        for name in original.keys().filter(is_needed) {
            let object = &original[name];
            let mut changed = object.to_vec();
            changed[object.len() - 20] ^= 1;
            let sibling = |other: &&String| other[..5] == name[..5] && *other != name;

            let mut replacements = vec![changed.into(), object.slice(..object.len() - 1)];
            replacements.extend(original.keys().find(sibling).map(|name| original[name].clone()));
            replacements.extend(foreign.keys().rfind(sibling).map(|name| foreign[name].clone()));
            replacements.extend(foreign.get(name).cloned());
            if name.starts_with("segments") {
                replacements.push(as_plain(object));
            }

            for (number, replacement) in replacements.into_iter().enumerate() {
                let damaged = world.objects.frozen();
                damaged.all.lock().unwrap().insert(name.clone(), replacement);
                let archive = Archive::new(Arc::new(damaged)).with_keys(world.keys.clone());
                assert!(!archive.verify().await.unwrap().problems.is_empty(), "{name} {number}");
                let restored = restore(&archive, RestorePoint::Latest, None).await;
                assert!(restored.is_err(), "{name} {number}");
            }
        }
    });
}

#[test]
fn a_plain_snapshot_among_encrypted_objects_is_detected() {
    simulate(async {
        let world = recorded(key_file(&[OLD])).await;
        let damaged = world.objects.frozen();
        let (name, manifest) = damaged.in_directory("snapshots").remove(0);
        damaged.all.lock().unwrap().insert(name, as_plain(&manifest));

        let archive = Archive::new(Arc::new(damaged)).with_keys(world.keys.clone());
        assert!(archive.verify().await.unwrap().problems[0].to_string().contains("not encrypted"));
        assert!(restore(&archive, RestorePoint::Latest, None).await.is_err());
    });
}

#[test]
fn a_member_checks_for_a_rebuild_without_the_key() {
    simulate(async {
        let mut world = recorded(key_file(&[OLD])).await;
        let old = world.source.lock().cluster;
        world.source.lock().kill();
        assert!(world.prepare_rebuild().await.unwrap().claim(7).await.unwrap());
        world.recorder = None;

        let keyless = world.archive().with_keys(None);
        assert!(matches!(keyless.finish_rebuild(7).await, Err(Error::Key(_))));
        assert!(world.archive().finish_rebuild(7).await.unwrap());

        for keys in [None, key_file(&[NEW]), Some(KeyFile::lazy("no such file"))] {
            let archive = world.archive().with_keys(keys);
            assert!(archive.may_be_superseded(old).await.unwrap());
            assert!(!archive.may_be_superseded(7).await.unwrap());
            assert_eq!(archive.current_cluster().await.unwrap(), 7);
            assert!(archive.finish_rebuild(7).await.unwrap());
            archive.withdraw_approvals().await.unwrap();
        }
    });
}

#[test]
fn a_claim_is_recognized_after_an_attempt_that_seemed_to_fail() {
    simulate(async {
        let world = recorded(key_file(&[OLD])).await;
        world.source.lock().kill();
        let mut rebuild = world.prepare_rebuild().await.unwrap();

        let segments = || world.objects.in_directory("segments").len();
        let before = segments();
        let is_stored = async {
            while segments() == before {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = is_stored => {}
            _ = rebuild.claim(7) => panic!("the response arrives later than the write"),
        }
        assert!(rebuild.claim(7).await.unwrap());
    });
}

#[test]
fn only_a_recorder_begins_to_encrypt() {
    simulate(async {
        let mut world = recorded(None).await;
        world.keys = key_file(&[OLD]);
        world.rebuild_source().await.unwrap();
        write(&world).await;
        assert!(objects(&world).values().all(|object| find(object, AGE_MAGIC).is_none()));
    });
}

/// A key file with these keys, of which the last one encrypts.
pub(crate) fn key_file(keys: &[usize]) -> Option<KeyFile> {
    let line = |key: &usize| format!("{}\n", KEYS[*key].to_string().expose_secret());
    let file = tempfile::NamedTempFile::new().expect("create a file");
    fs::write(&file, keys.iter().map(line).collect::<String>()).expect("write the keys");
    Some(KeyFile::read(file.path()).expect("read the keys"))
}

/// The contents of a snapshot file, which may be encrypted with any of the keys.
pub(crate) fn read_snapshot(path: &Path) -> Vec<u8> {
    static ALL: LazyLock<Option<KeyFile>> = LazyLock::new(|| key_file(&[OLD, NEW]));
    let mut file = SnapshotFile::open(path, ALL.as_ref()).expect("open the snapshot");
    let mut plain = Vec::new();
    io::copy(&mut file, &mut plain).expect("read the snapshot");
    plain
}

/// Decrypts the age file in an object, with nothing but the crate `age`.
pub(crate) fn decrypt(object: &[u8], key: usize) -> Option<Vec<u8>> {
    age::decrypt(&KEYS[key], &object[find(object, AGE_MAGIC)?..]).ok()
}

/// An encrypted segment or manifest as a plain archive would have it.
fn as_plain(object: &[u8]) -> Bytes {
    let decrypted = decrypt(object, OLD).unwrap();
    let frame = &decrypted[..decrypted.len() - 32];
    [frame, digest(&SHA256, frame).as_ref()].concat().into()
}

/// A source with some keys, and an archive in which nothing expires.
async fn recorded(keys: Option<KeyFile>) -> World {
    let mut world = World::new();
    world.keys = keys;
    world.settings.snapshot_interval = Duration::from_secs(3600);
    world.settings.retention = Duration::from_secs(3600);
    world.put("secret in the snapshot");
    world.start_recorder();
    world.until_recorded().await;
    write(&world).await;
    world
}

async fn write(world: &World) {
    (0..3).for_each(|number| world.put(&format!("secret {number}")));
    world.until_recorded().await;
}

fn objects(world: &World) -> BTreeMap<String, Bytes> {
    world.objects.all.lock().unwrap().clone()
}

async fn until_snapshots(world: &World, count: usize) {
    world.until("a snapshot", async || snapshot_keys(world).await.len() == count).await;
}

async fn snapshot_keys(world: &World) -> Vec<Option<String>> {
    world.frozen_archive().list().await.unwrap().into_iter().map(|range| range.key).collect()
}

fn key_id(key: usize) -> String {
    KEYS[key].to_public().to_string()[..16].to_owned()
}

/// An object's bytes, and those of every Zstandard frame in it.
fn readable(object: &[u8]) -> Vec<u8> {
    let mut bytes = object.to_vec();
    for start in (0..object.len()).filter(|start| object[*start..].starts_with(ZSTD_MAGIC)) {
        // What follows the frame causes an error, after the frame has been decoded.
        let _ = zstd::stream::copy_decode(&object[start..], &mut bytes);
    }
    bytes
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|window| window == wanted)
}
