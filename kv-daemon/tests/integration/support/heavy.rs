//! Limits how many tests keep the processor busy at once. With more, they would slow each other
//! down until they time out.

use std::sync::{Condvar, Mutex};

const RUNNING_MAX: usize = 2;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// Held by a test that needs the processor for a long time.
pub struct HeavyTest(());

impl HeavyTest {
    /// Waits until few enough such tests run.
    pub fn begin() -> HeavyTest {
        *ENDED.wait_while(RUNNING.lock().unwrap(), |running| RUNNING_MAX <= *running).unwrap() += 1;
        HeavyTest(())
    }
}

impl Drop for HeavyTest {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap() -= 1;
        ENDED.notify_one();
    }
}
