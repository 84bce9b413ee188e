//! Sizes in messages for people.

use std::fmt;

/// A number of bytes. It is displayed in the largest unit that it reaches, with at most one
/// decimal: `512 bytes`, `1.5 KiB`, `256 MiB`.
#[derive(Clone, Copy, Debug)]
pub struct Size(pub u64);

impl Size {
    /// Words this size as a part of `whole`: `512 MiB of 2 GiB`.
    pub fn of(self, whole: u64) -> String {
        format!("{self} of {}", Size(whole))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let power = (self.0.max(1).ilog2() / 10).min(4);
        let count = self.0 as f64 / 1_024_u64.pow(power) as f64;
        write!(
            f,
            "{} {}",
            (count * 10.0).round() / 10.0,
            ["bytes", "KiB", "MiB", "GiB", "TiB"][power as usize]
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_the_largest_unit_that_it_reaches() {
        let sizes = [0, 1_023, 1_536, 256 << 20, 5 << 50].map(|bytes| Size(bytes).to_string());
        assert_eq!(sizes, ["0 bytes", "1023 bytes", "1.5 KiB", "256 MiB", "5120 TiB"]);
        assert_eq!(Size(512 << 20).of(2 << 30), "512 MiB of 2 GiB");
    }
}
