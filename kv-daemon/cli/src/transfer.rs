//! Carries a value between a file or pipe and the servers, in little memory and with a progress bar.

use std::fs::File;
use std::io::{self, Read, Seek, Write};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_api::text::bounded::{Limit, Size, read_bytes};
use kv_client::internal::pool::BUFFERED_BYTES_MAX;
use kv_client::{Error, PutOptions, PutResult, VALUE_BYTES_MAX, ValueStream};

use crate::exit::CliError;
use crate::session::Session;
use crate::{output, terminal};

/// Smaller values get no progress bar.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// The size of a value from a pipe is checked after each so many bytes.
const COPY_BYTES: u64 = 1 << 20;

/// A value to write. Its size is known, and a retry can read it again.
pub enum Source {
    Memory(Bytes),
    File { file: File, size: u64 },
}

impl Source {
    /// The rest of `input`. A large value from a pipe is copied to a temporary file without a name.
    pub fn open(mut input: File, limit: &dyn Limit) -> io::Result<Source> {
        // Read first, because files such as those in `/proc` do not have the size that they claim.
        let mut head = Vec::new();
        let head_bytes = (&input).take(BUFFERED_BYTES_MAX + 1).read_to_end(&mut head)? as u64;
        if head_bytes <= BUFFERED_BYTES_MAX {
            return Ok(Source::Memory(head.into()));
        }
        let metadata = input.metadata()?;
        if metadata.is_file() && head_bytes <= metadata.len() {
            input.seek_relative(-(head_bytes as i64))?;
            let size = checked_size(metadata.len().saturating_sub(input.stream_position()?))?;
            return Ok(Source::File { file: input, size });
        }
        let mut input = head.chain(input);
        // A container may have no directory to write to.
        let Ok(mut file) = tempfile::tempfile() else {
            return Ok(Source::Memory(read_bytes(input, limit)?.into()));
        };
        let not_copied = |why| {
            io::Error::other(format!("{why}, while copying it to a temporary file in $TMPDIR"))
        };
        let mut size = 0;
        while let copied @ 1.. =
            io::copy(&mut input.by_ref().take(COPY_BYTES), &mut file).map_err(not_copied)?
        {
            size += copied;
            limit.check(Size { bytes: size, backslashes: 0 }).map_err(io::Error::other)?;
        }
        file.rewind()?;
        Ok(Source::File { file, size })
    }

    pub async fn put(
        self,
        session: &Session,
        key: &[u8],
        options: PutOptions,
        keeps_expiry: bool,
    ) -> Result<PutResult, Error> {
        let client = &session.client;
        match self {
            Source::Memory(value) if keeps_expiry => {
                client.put_keeping_expiry(key, value, options).await
            }
            Source::Memory(value) => client.put(key, value, options).await,
            Source::File { file, size } => {
                let bar = progress_bar(session, size);
                let on_progress = |sent| bar.set_position(sent);
                match keeps_expiry {
                    true => client.put_file_keeping_expiry(key, file, options, on_progress).await,
                    false => client.put_file(key, file, options, on_progress).await,
                }
            }
        }
    }
}

/// Writes a value to stdout as it arrives. A pipe or file gets the exact bytes.
pub async fn print(
    session: &Session,
    mut value: ValueStream,
    is_raw: bool,
) -> Result<(), CliError> {
    let bar = match *terminal::IS_STDOUT {
        true => ProgressBar::hidden(),
        false => progress_bar(session, value.size()),
    };
    let is_text = *terminal::IS_STDOUT && !is_raw;
    let mut out = output::Stdout { is_raw, ..Default::default() };
    let (mut pending, mut ends_line) = (Vec::new(), false);
    while !out.is_closed
        && let Some(chunk) = value.next_chunk().await.map_err(incomplete)?
    {
        if is_text {
            ends_line = chunk.ends_with(b"\n");
            pending.extend_from_slice(&chunk);
            out.write_all(pending.drain(..terminal::complete_length(&pending)).as_slice())?;
        } else {
            out.write_all(&chunk)?;
        }
        bar.inc(chunk.len() as u64);
    }
    // The shell's prompt should start on a new line.
    if is_text && !ends_line {
        pending.push(b'\n');
        out.write_all(&pending)?;
    }
    Ok(out.flush()?)
}

/// Downloads a value into memory.
pub async fn collect(session: &Session, mut value: ValueStream) -> Result<Bytes, CliError> {
    let (bar, mut bytes) = (progress_bar(session, value.size()), Vec::new());
    while let Some(chunk) = value.next_chunk().await.map_err(incomplete)? {
        bytes.extend_from_slice(&chunk);
        bar.inc(chunk.len() as u64);
    }
    Ok(bytes.into())
}

fn checked_size(size: u64) -> io::Result<u64> {
    match size {
        ..=VALUE_BYTES_MAX => Ok(size),
        _ => Err(io::Error::other("a value can have at most 1 GiB")),
    }
}

fn incomplete(error: Error) -> CliError {
    let CliError { code, message, .. } = match error {
        Error::ConditionFailed { .. } => {
            CliError::other("the connection broke, and the key has changed; read it again")
        }
        error => error.into(),
    };
    CliError::new(code, format!("the value is incomplete: {message}"))
}

/// The bar vanishes when it is dropped. There is none between the lines of `--verbose`.
pub fn progress_bar(session: &Session, size: u64) -> ProgressBar {
    let is_verbose = session.client.settings().observer.is_some();
    if size < PROGRESS_BYTES_MIN || !session.shows_progress() || is_verbose {
        return ProgressBar::hidden();
    }
    let template = "[{bar:20}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = ProgressBar::new(size).with_style(style.progress_chars("#."));
    bar.with_finish(ProgressFinish::AndClear)
}
