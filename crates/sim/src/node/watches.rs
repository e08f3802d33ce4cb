//! A node's watch hub thread, and wakers for simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;

use balsa_kv_statemachine::watch::{WatchCounts, WatchMemory, WatchStream};
use balsa_kv_statemachine::{KvReader, KvView};
use balsa_raft_storage::StorageError;

/// Whether a thread or a task was woken since it last ran.
#[derive(Debug, Default)]
pub struct WakeFlag(AtomicBool);

impl WakeFlag {
    /// Returns and clears the flag.
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::SeqCst)
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.set();
    }
}

/// The thread that distributes new changes to watchers.
///
/// It takes a view of the state in one run and uses it in the next, because on a real node any
/// other thread may run in between.
pub struct WatchThread {
    reader: KvReader,
    woken: Arc<WakeFlag>,
    /// The view that was taken and not yet used.
    view: Option<KvView>,
}

impl WatchThread {
    /// Creates the thread for a store.
    pub fn new(reader: KvReader) -> WatchThread {
        let woken = Arc::new(WakeFlag::default());
        let waker = Arc::clone(&woken);
        reader.watch_hub().set_wake(move || waker.set());
        WatchThread { reader, woken, view: None }
    }

    /// Creates a watch stream without watchers.
    pub fn stream(&self) -> WatchStream {
        WatchStream::new(self.reader.clone(), WatchMemory::default())
    }

    /// Whether there may be changes that have not been distributed.
    pub fn has_work(&self) -> bool {
        self.view.is_some() || self.woken.is_set()
    }

    /// Takes a view of the state, or distributes the changes of the view taken earlier.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn run(&mut self) -> Result<(), StorageError> {
        match self.view.take() {
            Some(view) => {
                if self.reader.watch_hub().distribute(&view)? {
                    self.woken.set();
                }
            }
            None => {
                self.woken.take();
                self.view = Some(self.reader.view());
            }
        }
        Ok(())
    }

    /// The store's watcher counts.
    pub fn counts(&self) -> WatchCounts {
        self.reader.watch_hub().counts()
    }
}
