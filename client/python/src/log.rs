//! Buffers the client's warnings until a Python thread passes them to `logging`.

use std::fmt::{Debug, Write};
use std::sync::Mutex;

use pyo3::prelude::*;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

const LINES_MAX: usize = 1_000;

/// Used only with `try_lock`, because a fork can leave it locked forever.
static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(crate) fn install() {
    // A warning must be in the buffer by the time that its call returns.
    lockstep_client::internal::log::keep_inline();
    // This fails only if the module is initialized twice.
    let _ = tracing::subscriber::set_global_default(Buffer);
}

#[pyfunction]
pub(crate) fn take_logs() -> Vec<String> {
    LINES.try_lock().map(|mut lines| std::mem::take(&mut *lines)).unwrap_or_default()
}

struct Buffer;

impl Subscriber for Buffer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        if let Ok(mut lines) = LINES.try_lock()
            && lines.len() < LINES_MAX
        {
            lines.push(line);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
