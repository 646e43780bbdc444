//! A command together with its bytes.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

/// A command that was encoded once, and decoded once. Its keys and values are slices of its bytes, so
/// the two take hardly more memory than one.
#[derive(Clone, PartialEq, Eq)]
pub struct Encoded<T>(Arc<(T, Bytes)>);

impl<T> Encoded<T> {
    pub(crate) fn new(command: T, bytes: Bytes) -> Encoded<T> {
        Encoded(Arc::new((command, bytes)))
    }

    /// The command as it is in the log, and between nodes.
    pub fn bytes(&self) -> &Bytes {
        &self.0.1
    }
}

impl<T> Deref for Encoded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: fmt::Debug> fmt::Debug for Encoded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.0.fmt(f)
    }
}
