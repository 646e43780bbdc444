//! A value that is loaded from files and reloaded when they change, such as certificates or tokens.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::SystemTime;

type Make<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// A file's modification time and length; `None` if it cannot be read.
type Stamp = Option<(SystemTime, u64)>;

/// A value that is loaded from files, and can be reloaded when they change.
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    make: Make<T>,
    value: RwLock<Arc<T>>,
    /// The stamps of the files at the last attempt to load the value.
    stamps: Mutex<Vec<Stamp>>,
}

impl<T> Reloadable<T> {
    /// Loads the value by calling `make`, which must read the files at `paths`.
    ///
    /// # Errors
    /// `make` has failed.
    pub fn read(
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Reloadable<T>, String> {
        // Take the stamps before reading, so that `refresh` notices a change made during the read.
        let stamps = Mutex::new(stamps(&paths));
        let value = RwLock::new(Arc::new(make()?));
        Ok(Reloadable { paths, make: Box::new(make), value, stamps })
    }

    /// The current value. The caller can keep it after the files have changed.
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.value.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads the value if a file has changed. Returns whether the value was reloaded.
    ///
    /// # Errors
    /// `make`, the function given to `read`, has failed. The old value stays in use until the files
    /// change again.
    pub fn refresh(&self) -> Result<bool, String> {
        let now = stamps(&self.paths);
        let mut known = self.stamps.lock().unwrap_or_else(PoisonError::into_inner);
        if *known == now {
            return Ok(false);
        }
        *known = now;
        let value = Arc::new((self.make)()?);
        *self.value.write().unwrap_or_else(PoisonError::into_inner) = value;
        Ok(true)
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloadable").field("paths", &self.paths).finish_non_exhaustive()
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let found = fs::File::open(path).ok()?.metadata().ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    paths.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_leaves_the_old_value_in_use() {
        let path = std::env::temp_dir().join(format!("reloadable-{}", std::process::id()));
        let write = |text: &str| fs::write(&path, text).unwrap();
        write("1");
        let read = path.clone();
        let make = move || {
            let text = fs::read_to_string(&read).map_err(|error| error.to_string())?;
            text.parse::<u32>().map_err(|error| error.to_string())
        };
        let value = Reloadable::read(vec![path.clone()], make).unwrap();
        assert_eq!((*value.get(), value.refresh()), (1, Ok(false)));
        write("no number");
        value.refresh().unwrap_err();
        assert_eq!((*value.get(), value.refresh()), (1, Ok(false)), "the error is reported once");
        write("23");
        assert_eq!((value.refresh(), *value.get()), (Ok(true), 23));
        fs::remove_file(&path).unwrap();
    }
}
