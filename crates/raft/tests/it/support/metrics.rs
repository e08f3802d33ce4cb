//! A recorder for the metrics of nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// Keeps the counters and gauges by their names.
#[derive(Default)]
pub(crate) struct Values(pub Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Values {
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.get(name).load(Ordering::Relaxed) != 0
    }

    pub(crate) fn get(&self, name: &str) -> Arc<AtomicU64> {
        Arc::clone(self.0.lock().expect("lock").entry(name.to_owned()).or_default())
    }
}

impl Recorder for Values {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.get(key.name()))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.get(key.name()))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.get(key.name());
        Histogram::noop()
    }
}
