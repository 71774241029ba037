//! Releases a lock when its `with` statement ends, wherever an exception interrupts it.
//!
//! A signal handler can raise before the first instruction of any Python function, so `__exit__` cannot
//! guarantee a release. Neither can a destructor of the hold, which the traceback keeps alive. But a `with`
//! statement looks up `__exit__` before it calls `__enter__`, and keeps the result only on the interpreter's
//! stack. That object dies exactly when the statement ends, and a weak reference to it triggers the release
//! without running any bytecode.

use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use pyo3::types::{PyWeakrefMethods, PyWeakrefReference};

use crate::local::{Local, Slot};

type Release = Box<dyn FnOnce() + Send>;

/// One acquisition, and the only `with` statement that may end it. Dropping a scope releases nothing.
#[pyclass(frozen, module = "lockstep._native")]
#[derive(Default)]
pub(crate) struct Scope {
    release: Slot<Local<Slot<Release>>>,
    is_claimed: AtomicBool,
    is_released: AtomicBool,
    /// The latest result of looking up `__exit__`. A lookup alone, as by a debugger, must have no effect.
    latest_exit: Slot<Py<PyWeakrefReference>>,
    /// The object whose death triggers the release.
    anchor: Slot<Py<PyWeakrefReference>>,
}

impl Scope {
    /// Records a grant before any Python code can see it. `release` must not block.
    pub(crate) fn own(&self, release: impl FnOnce() + Send + 'static) {
        self.release.replace(Some(Local::new(Slot::new(Box::new(release)))));
    }
}

#[pymethods]
impl Scope {
    #[new]
    fn new() -> Scope {
        Scope::default()
    }

    /// Returns whether this is the first claim.
    fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::AcqRel)
    }

    /// Like `claim`, and ties the release to the `with` statement that is starting.
    fn claim_for_statement(scope: &Bound<'_, Scope>) -> PyResult<bool> {
        let is_first = scope.get().claim();
        let exit = scope.get().latest_exit.take().and_then(|exit| exit.bind(scope.py()).upgrade());
        if is_first && let Some(exit) = exit {
            Scope::release_with(scope, exit)?;
        }
        Ok(is_first)
    }

    /// Releases when `anchor` dies, instead of when the previous anchor does. Returns `anchor`.
    fn release_with<'py>(
        scope: &Bound<'py, Scope>,
        anchor: Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let reference = PyWeakrefReference::new_with(&anchor, scope.getattr("_on_anchor_dropped")?)?;
        scope.get().anchor.replace(Some(reference.unbind()));
        Ok(anchor)
    }

    fn _on_anchor_dropped(&self, _reference: &Bound<'_, PyAny>) {
        self.release();
    }

    /// Releases the grant in the background, if there is one and it belongs to this process.
    fn release(&self) {
        if let Some(release) = self.release.take().and_then(|release| release.get().ok()?.take()) {
            self.is_released.store(true, Ordering::Release);
            release();
        }
    }

    /// Returns whether this scope has started to release its grant.
    fn is_released(&self) -> bool {
        self.is_released.load(Ordering::Acquire)
    }

    /// Forgets the grant without releasing it.
    fn disown(&self) {
        self.release.take();
    }
}

fn scope_of<'py>(subject: &Bound<'py, PyAny>) -> PyResult<Bound<'py, Scope>> {
    Ok(subject.getattr("_scope")?.cast_into()?)
}

/// Decorates the `__enter__` of an object with a `_scope`. The method also receives the result of the claim.
#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Enter {
    method: Py<PyAny>,
    map: Py<PyAny>,
}

#[pymethods]
impl Enter {
    #[new]
    fn new(py: Python<'_>, method: Py<PyAny>) -> PyResult<Enter> {
        Ok(Enter { method, map: py.import("builtins")?.getattr("map")?.unbind() })
    }

    fn __get__(&self, subject: &Bound<'_, PyAny>, _class: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let py = subject.py();
        if subject.is_none() {
            return Ok(self.method.clone_ref(py));
        }
        // This is `lambda: method(subject, scope.claim_for_statement())`. A Python lambda could be
        // interrupted before the claim, and a Rust closure must not call Python.
        let claim = py.get_type::<Scope>().getattr("claim_for_statement")?;
        let claims = self.map.call1(py, (claim, [scope_of(subject)?]))?;
        self.map.call1(py, (&self.method, [subject], claims))?.getattr(py, "__next__")
    }
}

/// Decorates the `__exit__` of an object with a `_scope`.
#[pyclass(frozen, module = "lockstep._native")]
pub(crate) struct Exit {
    method: Py<PyAny>,
    partial: Py<PyAny>,
}

#[pymethods]
impl Exit {
    #[new]
    fn new(py: Python<'_>, method: Py<PyAny>) -> PyResult<Exit> {
        Ok(Exit { method, partial: py.import("functools")?.getattr("partial")?.unbind() })
    }

    fn __get__(&self, subject: &Bound<'_, PyAny>, _class: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let py = subject.py();
        if subject.is_none() {
            return Ok(self.method.clone_ref(py));
        }
        // The interpreter would drop an ordinary bound method at the start of its call.
        let exit = self.partial.call1(py, (&self.method, subject))?;
        let reference = PyWeakrefReference::new(exit.bind(py))?;
        scope_of(subject)?.get().latest_exit.replace(Some(reference.unbind()));
        Ok(exit)
    }
}
