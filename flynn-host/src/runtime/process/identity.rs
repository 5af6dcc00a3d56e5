//! The identity of a process, safe against the reuse of pids.

use std::{collections::BTreeMap, fs, io};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::image::trees::boot_id;

/// A process: its id, and when and in which boot it began, since ids are used again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::runtime) struct Identity {
    pub(in crate::runtime) pid: u32,
    /// In clock ticks since the boot.
    pub(super) start_ticks: u64,
    pub(super) boot: String,
}

/// The fields of `/proc/<pid>/stat` that matter here.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stat {
    pub(super) state: u8,
    pub(super) parent: u32,
    pub(super) session: u32,
    pub(super) start_ticks: u64,
    /// Processor time, that of children which were waited for included.
    pub(super) cpu_ticks: u64,
    pub(super) threads: u64,
    pub(super) resident_pages: u64,
}

impl Identity {
    pub(in crate::runtime) fn of(pid: u32) -> io::Result<Self> {
        let stat = Stat::read(pid).ok_or(io::ErrorKind::NotFound)?;
        Ok(Self {
            pid,
            start_ticks: stat.start_ticks,
            boot: boot_id(),
        })
    }

    /// Is it still this process, and has it not ended?
    pub(in crate::runtime) fn is_alive(&self) -> bool {
        self.try_is_alive().unwrap_or(false)
    }

    /// The same, but fails if we lack the descriptor or the memory to look.
    pub(super) fn try_is_alive(&self) -> io::Result<bool> {
        let stat = match fs::read(format!("/proc/{}/stat", self.pid)) {
            Ok(stat) => Stat::parse(&stat),
            Err(error) if is_shortage(&error) => return Err(error),
            Err(_) => None,
        };
        Ok(stat.is_some_and(|stat| {
            stat.start_ticks == self.start_ticks
                && !matches!(stat.state, b'Z' | b'X')
                && !self.is_of_earlier_boot()
        }))
    }

    pub(super) fn is_of_earlier_boot(&self) -> bool {
        self.boot != boot_id()
    }

    /// The processes of the session that this process led, whether it still lives or not.
    pub(super) fn session_members(&self) -> Vec<u32> {
        let is_another = Stat::read(self.pid).is_some_and(|s| s.start_ticks != self.start_ticks);
        if is_another || self.is_of_earlier_boot() {
            // The kernel does not reuse a pid while a session has it, so the old session is gone.
            return Vec::new();
        }
        processes()
            .filter(|(pid, stat)| {
                stat.session == self.pid
                    && *pid != self.pid
                    && stat.start_ticks >= self.start_ticks
                    && !matches!(stat.state, b'Z' | b'X')
            })
            .map(|(pid, _)| pid)
            .collect()
    }
}

impl Stat {
    /// `None` when there is no such process.
    pub(super) fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = String::from_utf8_lossy(stat);
        // The command's name may hold any bytes, also parentheses: the fields begin after the last one.
        let fields: Vec<&str> = stat[stat.rfind(')')? + 1..].split_whitespace().collect();
        Some(Self {
            state: *fields.first()?.as_bytes().first()?,
            parent: fields.get(1)?.parse().ok()?,
            session: fields.get(3)?.parse().ok()?,
            start_ticks: fields.get(19)?.parse().ok()?,
            cpu_ticks: fields
                .get(11..15)?
                .iter()
                .filter_map(|ticks| ticks.parse::<u64>().ok())
                .sum(),
            threads: fields.get(17)?.parse().ok()?,
            resident_pages: fields.get(21)?.parse().ok()?,
        })
    }
}

/// All processes of the system.
pub(super) fn processes() -> impl Iterator<Item = (u32, Stat)> {
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| {
            let pid = entry.ok()?.file_name().to_str()?.parse().ok()?;
            Some((pid, Stat::read(pid)?))
        })
}

/// The descendants of a process, each after its parent.
pub(super) fn descendants(pid: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (child, stat) in processes() {
        children.entry(stat.parent).or_default().push(child);
    }
    let mut found = Vec::new();
    let mut pending = children.remove(&pid).unwrap_or_default();
    while let Some(process) = pending.pop() {
        found.push(process);
        pending.extend(children.remove(&process).unwrap_or_default());
    }
    found
}

/// Did we lack a descriptor or memory? Such an error says nothing about the file.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn we_are_alive_and_not_someone_who_began_at_another_time() {
        let me = Identity::of(std::process::id()).unwrap();
        assert!(me.is_alive());
        let other = Identity {
            start_ticks: me.start_ticks + 1,
            ..me.clone()
        };
        assert!(!other.is_alive());
        let earlier_boot = Identity {
            boot: "another".to_owned(),
            ..me
        };
        assert!(!earlier_boot.is_alive());
    }

    #[test]
    fn a_process_cannot_hide_behind_a_name_that_is_not_utf8() {
        use std::{io::Read as _, process::Stdio};

        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", r"printf '\377' > /proc/self/comm; echo; read line"]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let is_seen = processes().any(|(pid, _)| pid == child.id());
        child.wait().unwrap();
        assert!(is_seen);
    }
}
