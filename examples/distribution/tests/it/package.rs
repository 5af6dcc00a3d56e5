//! The Debian package, made of the binaries that all tests use and installed into a directory.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use flynn_demo::testbed::bin_dir;

use crate::{
    Scenario,
    fixture::{checked, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Beside: a_package_is_installed_and_its_purge_keeps_the_data,
};

fn a_package_is_installed_and_its_purge_keeps_the_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("package/build");
    run(Command::new(built).arg(bin_dir()).arg(dir.path()))?;
    let name = format!("flynn_{}_", env!("CARGO_PKG_VERSION"));
    let files = fs::read_dir(dir.path())?.collect::<Result<Vec<_>, _>>()?;
    let mut files = files.iter().map(fs::DirEntry::path);
    let package = files.find(|file| file.extension().is_some_and(|it| it == "deb"));
    let package = package.unwrap_or_default().display().to_string();
    says(&package, &[&name])?;
    let needs = run(Command::new("dpkg-deb").args(["--field", &package, "Depends"]))?;
    says(&needs, &["libc6 (>= ", "runc", "tini", "wireguard-tools"])?;

    // The scripts of the package run outside of the directory, and are told where it is.
    let root = dir.path().join("root");
    fs::create_dir_all(root.join("var/lib/dpkg/info"))?;
    fs::create_dir_all(root.join("var/lib/dpkg/updates"))?;
    fs::write(root.join("var/lib/dpkg/status"), "")?;
    let dpkg = |args: &[&str]| {
        let mut dpkg = Command::new("dpkg");
        dpkg.arg("--root").arg(&root).args([
            "--log=/dev/null",
            "--force-depends,script-chrootless,not-root,bad-path,unsafe-io",
        ]);
        run(dpkg.args(args))
    };
    says(&dpkg(&["--install", &package])?, &["flynn-host init"])?;
    ensure!(dpkg(&["--verify", "flynn"])?.is_empty(), "files differ");
    for program in [
        "flynn",
        "flynn-host",
        "flynn-chaos",
        "flynn-discoverd",
        "sdutil",
    ] {
        let program = root.join("usr/bin").join(program);
        says(&run(Command::new(program).arg("--version"))?, &[" "])?;
    }
    let unit = fs::read_to_string(root.join("usr/lib/systemd/system/flynn-host.service"))?;
    let mounts = "\nRequiresMountsFor=/var/lib/flynn /var/lib/flynn/volumes\n";
    says(&unit, &[mounts])?;
    if Path::new("/usr/bin/systemd-analyze").exists() {
        let here = format!("ExecStart={}/usr/bin/", root.display());
        let file = dir.path().join("flynn-host.service");
        fs::write(&file, unit.replace("ExecStart=", &here))?;
        let mut verify = Command::new("systemd-analyze");
        run(verify.args(["verify", "--man=no"]).arg(file))?;
    }

    // This is how needrestart reads the file, and decides about each service.
    let needrestart = root.join("etc/needrestart/conf.d/flynn.conf");
    let decide = "use strict; my %nrconf = (override_rc => {qr(^dbus) => 0});
        eval join '', <>; die $@ if $@; my $rules = $nrconf{override_rc};
        for my $unit (qw(dbus flynn-host ssh)) {
            my ($rule) = grep { qq($unit.service) =~ /$_/ } keys %$rules;
            print $unit if !$rule || $rules->{$rule};
        }";
    let restarted = run(Command::new("perl").args(["-e", decide]).arg(&needrestart))?;
    ensure!(restarted == "ssh", "needrestart restarts {restarted}");

    let data = root.join("var/lib/flynn");
    fs::create_dir_all(data.join("volumes"))?;
    dpkg(&["--remove", "flynn"])?;
    ensure!(needrestart.exists(), "flynn.conf is no conffile");
    let remedy = format!("`rm -rf {}`", data.display());
    says(&dpkg(&["--purge", "flynn"])?, &[&remedy])?;
    ensure!(data.join("volumes").exists(), "the purge deleted data");
    Ok(())
}

/// Runs a command, which must succeed; what it said.
fn run(command: &mut Command) -> Result<String> {
    let what = format!("{command:?}");
    let output = checked(command.output()?, &what)?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}
