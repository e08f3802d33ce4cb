//! An archive's storage in memory, which takes time and may be slow, full or down.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use balsa_backup::bytes::Bytes;
use balsa_backup::{Storage, async_trait};

#[derive(Debug, Default)]
pub(crate) struct Objects {
    pub all: Mutex<BTreeMap<String, Bytes>>,
    /// In bytes; `None` is unlimited.
    pub capacity: Mutex<Option<usize>>,
    /// Passes before and after each operation, so a process may be killed at either point.
    pub delay: Duration,
    /// Passes before each write, in addition.
    pub write_delay: Mutex<Duration>,
    /// Whether reads fail.
    pub is_down: AtomicBool,
    /// The name of each object that was read.
    pub reads: Mutex<Vec<String>>,
}

impl Objects {
    /// A copy that nothing writes to, and that takes no time.
    pub(crate) fn frozen(&self) -> Objects {
        Objects { all: Mutex::new(self.all.lock().unwrap().clone()), ..Objects::default() }
    }

    /// Leaves no room for more than the present objects.
    pub(crate) fn fill(&self) {
        *self.capacity.lock().unwrap() = Some(used_bytes(&self.all.lock().unwrap()));
    }

    /// Damages or deletes the last object of a directory.
    pub(crate) fn spoil_last(&self, directory: &str, deletes: bool) {
        let (name, _) = self.in_directory(directory).pop().expect("there is an object");
        let mut all = self.all.lock().unwrap();
        if deletes {
            all.remove(&name);
        } else {
            all.insert(name, "damaged".into());
        }
    }

    /// The objects of a directory, in order.
    pub(crate) fn in_directory(&self, directory: &str) -> Vec<(String, Bytes)> {
        let mut all = self.all.lock().unwrap().clone();
        all.retain(|name, _| name.starts_with(directory));
        all.into_iter().collect()
    }

    async fn perform<T>(&self, operation: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> T {
        self.wait().await;
        let result = operation(&mut self.all.lock().unwrap());
        self.wait().await;
        result
    }

    async fn wait(&self) {
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
    }
}

fn used_bytes(all: &BTreeMap<String, Bytes>) -> usize {
    all.values().map(Bytes::len).sum()
}

impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

#[async_trait]
impl Storage for Objects {
    async fn create_directories(&self, _: &[&str]) -> io::Result<()> {
        Ok(())
    }

    /// As in a directory, this needs the space even if the name is taken.
    async fn create(&self, name: &str, contents: Bytes) -> io::Result<bool> {
        let delay = *self.write_delay.lock().unwrap();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.perform(|all| {
            let capacity = *self.capacity.lock().unwrap();
            if capacity.is_some_and(|capacity| used_bytes(all) + contents.len() > capacity) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let is_free = !all.contains_key(name);
            all.entry(name.to_owned()).or_insert(contents);
            Ok(is_free)
        })
        .await
    }

    async fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.reads.lock().unwrap().push(name.to_owned());
        Ok(self.perform(|all| all.get(name).cloned()).await)
    }

    async fn list(&self, directory: &str, after: &str) -> io::Result<Vec<String>> {
        self.perform(|all| {
            let files =
                all.keys().filter_map(|name| name.strip_prefix(directory)?.strip_prefix('/'));
            Ok(files.filter(|file| *file > after).map(str::to_owned).collect())
        })
        .await
    }

    async fn delete(&self, name: &str) -> io::Result<()> {
        self.perform(|all| all.remove(name)).await;
        Ok(())
    }
}
