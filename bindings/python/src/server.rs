//! The handle behind `fairlock.Server`.

use crate::error;
use fairlock::__internal::server::SETTINGS;
use fairlock::ServerError;
use fairlock::server::Settings;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::path::PathBuf;
use std::sync::Mutex;

/// An embedded server. Starting and stopping it release the GIL.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Server {
    #[pyo3(get)]
    address: String,
    /// `None` after `stop` or `kill`.
    running: Mutex<Option<fairlock::Server>>,
}

#[pymethods]
impl Server {
    /// Starts a server. `settings` are `(name, value)` pairs in command-line syntax.
    #[new]
    fn new(
        py: Python<'_>,
        data_dir: Option<PathBuf>,
        settings: Vec<(String, String)>,
    ) -> PyResult<Self> {
        let mut parsed = Settings::default();
        parsed.ephemeral = data_dir.is_none();
        parsed.data_dir = data_dir;
        for (name, value) in settings {
            parsed
                .set(&name, &value)
                .map_err(|error| PyValueError::new_err(error.to_string()))?;
        }

        let server = without_gil(py, || {
            fairlock::Server::builder()
                .settings(parsed)
                .start_blocking()
        })?;
        Ok(Self {
            address: server.address().to_string(),
            running: Mutex::new(Some(server)),
        })
    }

    #[staticmethod]
    fn setting_names() -> Vec<&'static str> {
        SETTINGS
            .iter()
            .filter(|setting| !setting.hidden)
            .map(|setting| setting.name)
            .collect()
    }

    #[staticmethod]
    fn free_address() -> PyResult<String> {
        Ok(fairlock::Server::free_address()?.to_string())
    }

    fn stop(&self, py: Python<'_>) -> PyResult<()> {
        let server = self.take();
        without_gil(py, || match server {
            Some(server) => server.stop_blocking(),
            None => Ok(()),
        })
    }

    fn kill(&self, py: Python<'_>) -> PyResult<()> {
        let server = self.take();
        without_gil(py, || match server {
            Some(server) => server.kill(),
            None => Ok(()),
        })
    }
}

impl Server {
    fn take(&self) -> Option<fairlock::Server> {
        self.running.lock().ok()?.take()
    }
}

fn without_gil<T: Send>(
    py: Python<'_>,
    f: impl FnOnce() -> Result<T, ServerError> + Send,
) -> PyResult<T> {
    error::catch_panic(py, || py.detach(f))?.map_err(|error| error::from_server(py, &error))
}
