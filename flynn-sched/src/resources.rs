//! Amounts of what a host has and a job needs.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Amounts of the divisible resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Processor time, in thousandths of a core.
    pub cpu_millis: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Disk space, in bytes.
    pub disk_bytes: u64,
}

impl Resources {
    /// Does `need` fit into `self`?
    #[must_use]
    pub fn fits(&self, need: &Self) -> bool {
        need.cpu_millis <= self.cpu_millis
            && need.memory_bytes <= self.memory_bytes
            && need.disk_bytes <= self.disk_bytes
    }

    /// The sum; a part that overflows stays at the largest number.
    #[must_use]
    pub fn saturating_add(&self, other: &Self) -> Self {
        self.zip(other, u64::saturating_add)
    }

    /// The difference, with zero where `other` is larger.
    #[must_use]
    pub fn saturating_sub(&self, other: &Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }

    /// Of each amount the smaller one.
    #[must_use]
    pub fn min(&self, other: &Self) -> Self {
        self.zip(other, u64::min)
    }

    fn zip(&self, other: &Self, join: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            cpu_millis: join(self.cpu_millis, other.cpu_millis),
            memory_bytes: join(self.memory_bytes, other.memory_bytes),
            disk_bytes: join(self.disk_bytes, other.disk_bytes),
        }
    }

    /// What `need` lacks in `self`, in a sentence fragment; `None` if it fits.
    #[must_use]
    pub fn shortage(&self, need: &Self) -> Option<String> {
        let mut lacks = Vec::new();
        if need.cpu_millis > self.cpu_millis {
            let (need, free) = (need.cpu_millis, self.cpu_millis);
            lacks.push(format!("{need} m of cpu, {free} m is free"));
        }
        for (what, need, free) in [
            ("memory", Bytes(need.memory_bytes), Bytes(self.memory_bytes)),
            ("disk", Bytes(need.disk_bytes), Bytes(self.disk_bytes)),
        ] {
            if need > free {
                lacks.push(format!("{need} of {what}, {free} is free"));
            }
        }
        (!lacks.is_empty()).then(|| format!("needs {}", lacks.join(" and ")))
    }

    /// The shares that `self` is of `whole`: of processor time, memory and disk space. A resource that `whole` does not
    /// have counts as 1 if any of it is used.
    #[must_use]
    pub fn shares(&self, whole: &Self) -> [f64; 3] {
        [
            share(self.cpu_millis, whole.cpu_millis),
            share(self.memory_bytes, whole.memory_bytes),
            share(self.disk_bytes, whole.disk_bytes),
        ]
    }

    /// The largest of the three shares that `self` is of `whole`; a resource that `whole` does not have counts as 1 if
    /// any of it is used.
    #[must_use]
    pub fn dominant_share(&self, whole: &Self) -> f64 {
        self.shares(whole).into_iter().fold(0.0, f64::max)
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} m of cpu, {} of memory, {} of disk",
            self.cpu_millis,
            Bytes(self.memory_bytes),
            Bytes(self.disk_bytes)
        )
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a share needs no more than 52 bits"
)]
fn share(part: u64, whole: u64) -> f64 {
    match (part, whole) {
        (0, _) => 0.0,
        (_, 0) => 1.0,
        (part, whole) => part as f64 / whole as f64,
    }
}

/// A number of bytes as people write it: `1.5 GiB`; read as `512M`, `10G` or `10 GiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bytes(pub u64);

const UNITS: [(&str, u64); 4] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
];

impl std::str::FromStr for Bytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.trim_end_matches(|c: char| !c.is_ascii_digit());
        let unit = text[number.len()..].trim().to_ascii_uppercase();
        let unit = unit.trim_end_matches('B').trim_end_matches('I');
        let size = match unit {
            "" => Some(1),
            unit => UNITS
                .iter()
                .find(|(name, _)| name[..1] == *unit)
                .map(|(_, size)| *size),
        };
        let bytes = size.and_then(|size| number.parse::<u64>().ok()?.checked_mul(size));
        bytes
            .map(Self)
            .ok_or_else(|| format!("{text:?} is not a size, as in 512M or 10G"))
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, size) in UNITS {
            if self.0 >= size {
                let tenths = self.0.saturating_mul(10) / size;
                return match tenths % 10 {
                    0 => write!(f, "{} {unit}", tenths / 10),
                    rest => write!(f, "{}.{rest} {unit}", tenths / 10),
                };
            }
        }
        write!(f, "{} B", self.0)
    }
}
