//! `flynn-chaos`.

fn main() -> std::process::ExitCode {
    flynn_chaos::main()
}
