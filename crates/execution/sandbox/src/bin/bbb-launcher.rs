//! The sandbox launcher as a separate binary. A node starts its own executable as the launcher;
//! tests and other programs that cannot do that use this one.

fn main() {
    bbb_sandbox::launcher::main()
}
