//! Reads a backup: its records in order. Also checks whether a whole backup is sound.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::rights::Rights;
use synod_store::{BackupError, BackupReader, Contents, ImageError, Summary};

/// Why a backup can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file can't be opened.
    #[error("can't be opened: {0}")]
    Open(io::Error),
    /// The file is damaged.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The file is unchanged, but its content is impossible.
    #[error("the part that begins after {offset} bytes can't be used: {error}; use another backup")]
    Content {
        /// Where the chunk begins.
        offset: u64,
        /// What is wrong with it.
        error: ImageError,
    },
    /// Another backup was being restored when this one was made.
    #[error(
        "while this backup was made, another one was being restored into the cluster: it has only a part of the keys; use that other backup"
    )]
    Restoring,
}

/// A sound backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// A summary of its content.
    pub summary: Summary,
    /// Bytes of the file.
    pub bytes: u64,
    /// The checksum at its end, which identifies it.
    pub checksum: u64,
    /// Bytes of its longest key.
    pub longest_key: u64,
    /// Bytes of its longest value.
    pub longest_value: u64,
}

/// Reads a backup from its beginning.
#[derive(Debug)]
pub struct Reading<R> {
    reader: BackupReader<BufReader<R>>,
    contents: Contents,
    longest_key: u64,
    longest_value: u64,
}

impl Reading<File> {
    /// Begins to read the file `path`.
    pub fn open(path: &Path) -> Result<Reading<File>, ReadError> {
        Reading::new(File::open(path).map_err(ReadError::Open)?)
    }
}

impl<R: Read> Reading<R> {
    /// Begins to read a backup from `input`.
    pub fn new(input: R) -> Result<Reading<R>, ReadError> {
        let reader = BackupReader::new(BufReader::new(input))?;
        Ok(Reading { reader, contents: Contents::new(), longest_key: 0, longest_value: 0 })
    }

    /// The records of the next chunk, which may be none. Nothing at the end.
    pub fn records(&mut self) -> Result<Option<Vec<(Bytes, Record)>>, ReadError> {
        let offset = self.reader.offset();
        let Some(chunk) = self.reader.chunk()? else { return Ok(None) };
        let records = self.contents.take(&chunk).map_err(|error| ReadError::Content { offset, error })?;
        for (key, record) in &records {
            self.longest_key = self.longest_key.max(key.len() as u64);
            self.longest_value = self.longest_value.max(record.value.len() as u64);
        }
        Ok(Some(records))
    }

    /// Users and roles. They come before the first record.
    pub fn rights(&self) -> &Rights {
        self.contents.rights()
    }

    /// Ends the reading after the last chunk.
    pub fn finish(self) -> Result<Verified, ReadError> {
        let Reading { reader, contents, longest_key, longest_value } = self;
        let (bytes, checksum) = (reader.offset(), reader.checksum());
        let summary = contents.finish().map_err(|error| ReadError::Content { offset: bytes, error })?;
        if summary.restoring {
            return Err(ReadError::Restoring);
        }
        Ok(Verified { summary, bytes, checksum, longest_key, longest_value })
    }
}

/// Reads all of a backup.
pub fn verify(input: impl Read) -> Result<Verified, ReadError> {
    let mut reading = Reading::new(input)?;
    while reading.records()?.is_some() {}
    reading.finish()
}
