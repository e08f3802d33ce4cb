//! Lets tests cause a panic at any place where the code logs a message. This module is only in
//! development builds.
//!
//! With `BALSA_PANIC_AT=MESSAGE`, the first event that is logged with this message panics.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::log::LogLine;

pub(crate) struct PanicInjection {
    message: String,
    has_panicked: AtomicBool,
}

impl PanicInjection {
    pub(crate) fn from_environment() -> Option<PanicInjection> {
        let message = std::env::var("BALSA_PANIC_AT").ok()?;
        Some(PanicInjection { message, has_panicked: AtomicBool::new(false) })
    }
}

impl<S: Subscriber> Layer<S> for PanicInjection {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let is_chosen = LogLine::read(event, SystemTime::now()).message == self.message;
        if is_chosen && !self.has_panicked.swap(true, Ordering::Relaxed) {
            panic!("injected by BALSA_PANIC_AT");
        }
    }
}
