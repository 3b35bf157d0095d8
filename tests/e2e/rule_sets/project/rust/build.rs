//! rules_rust replaces the exec root wherever it occurs in these lines. Both contain `/build`.

use std::{env, fs};

fn main() {
    let folder = env::var("OUT_DIR").unwrap() + "/build";
    fs::create_dir(&folder).unwrap();
    fs::write(folder.clone() + "/libempty.a", "!<arch>\n").unwrap();
    println!("cargo:rustc-env=URL=https://ci.example/api/builds");
    println!("cargo:rustc-link-search=native={folder}\ncargo:rustc-link-lib=static=empty");
}
