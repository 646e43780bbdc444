//! A value that is loaded from files and reloaded when they change, such as certificates or tokens.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

type Loader<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// A file's inode, its length, and the time of its last change. `None` if it is missing, or is a pipe,
/// which can be read only once.
type FileStamp = Option<(u64, u64, i64, i64)>;

/// A value that is loaded from files, and can be reloaded when they change.
pub struct Reloadable<T> {
    paths: Vec<PathBuf>,
    load: Loader<T>,
    value: RwLock<Arc<T>>,
    /// The stamps of the files at the last attempt to load the value.
    stamps: Mutex<Vec<FileStamp>>,
}

impl<T> Reloadable<T> {
    /// Loads the value by calling `load`, which must read the files at `paths`.
    ///
    /// # Errors
    /// Returns the error of `load`.
    pub fn load(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Reloadable<T>, String> {
        // Take the stamps before reading the files, so that `reload_if_changed` notices a change
        // made during the read.
        let stamps = Mutex::new(read_stamps(&paths));
        let value = RwLock::new(Arc::new(load()?));
        Ok(Reloadable { paths, load: Box::new(load), value, stamps })
    }

    /// The current value. A later reload does not affect the returned `Arc`.
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.value.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads the value if a file has changed. Returns whether the value was reloaded.
    ///
    /// # Errors
    /// Loading the new value has failed. The old value stays in use, and the next attempt is made
    /// only when the files change again.
    pub fn reload_if_changed(&self) -> Result<bool, String> {
        let current_stamps = read_stamps(&self.paths);
        let mut known_stamps = self.stamps.lock().unwrap_or_else(PoisonError::into_inner);
        if *known_stamps == current_stamps {
            return Ok(false);
        }
        *known_stamps = current_stamps;
        let value = Arc::new((self.load)()?);
        *self.value.write().unwrap_or_else(PoisonError::into_inner) = value;
        Ok(true)
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloadable").field("paths", &self.paths).finish_non_exhaustive()
    }
}

fn read_stamps(paths: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path: &PathBuf| {
        let it = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some((it.ino(), it.len(), it.ctime(), it.ctime_nsec()))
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
        let path_to_read = path.clone();
        let load = move || {
            let text = fs::read_to_string(&path_to_read).map_err(|error| error.to_string())?;
            text.parse::<u32>().map_err(|error| error.to_string())
        };
        let value = Reloadable::load(vec![path.clone()], load).unwrap();
        assert_eq!((*value.get(), value.reload_if_changed()), (1, Ok(false)));
        write("no number");
        value.reload_if_changed().unwrap_err();
        assert_eq!(
            (*value.get(), value.reload_if_changed()),
            (1, Ok(false)),
            "the error is reported once"
        );
        write("23");
        assert_eq!((value.reload_if_changed(), *value.get()), (Ok(true), 23));
        fs::remove_file(&path).unwrap();
    }
}
