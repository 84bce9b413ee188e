//! Reads a user's files and pipes under a size limit, so that a wrong path or an endless pipe fails
//! quickly instead of using up the memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size limit of a configuration file, a certificate or a key. Real ones have a few KiB.
pub const MAX_FILE_MIB: u64 = 16;

/// Reads a configuration file, a certificate or a key.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_at_most(File::open(path)?, MAX_FILE_MIB)
}

/// Reads `input` to its end. Fails as soon as it exceeds `max_mib`.
pub fn read_at_most(input: impl Read, max_mib: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take((max_mib << 20) + 1).read_to_end(&mut bytes)? as u64 > max_mib << 20 {
        let why = format!("it exceeds the limit of {max_mib} MiB, so check that it is the right input");
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

#[test]
fn input_is_read_up_to_the_limit_and_no_further() {
    assert_eq!(read_at_most(io::repeat(1).take(1 << 20), 1).unwrap().len(), 1 << 20);
    assert_eq!(read_at_most(io::repeat(1), 1).unwrap_err().kind(), ErrorKind::FileTooLarge);
}
