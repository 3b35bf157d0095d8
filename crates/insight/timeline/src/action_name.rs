//! Derives a short name for an action, such as `main.c`, for the web UI. REAPI gives an action no
//! name of its own.

/// Endings of the files that `rules_java` writes beside `NAME.jar`. They sort before it, and so are
/// the first output.
const BESIDE_JAR: [&str; 2] = ["-gensrc.jar", "-native-header.jar"];
/// Outputs that every Bazel test has. The first is declared, and the others may be written.
const TEST_OUTPUTS: [&str; 4] =
    ["/test.exited_prematurely", "/test.log", "/test.outputs", "/test.xml"];

/// Names an action after its `source` file, or else after its first `output`. Either may be empty.
///
/// The name of an object file does not tell the ending of its source, so `main.pic.d` alone gives
/// `main`.
pub fn action_name(source: &str, output: &str) -> String {
    if !source.is_empty() {
        return file_name(source).to_owned();
    }
    if let Some(test) = TEST_OUTPUTS.iter().find_map(|end| output.strip_suffix(end))
        && output.contains("/testlogs/")
    {
        return file_name(test).to_owned();
    }
    let name = file_name(output);
    if let Some(stem) = name.strip_suffix(".d").filter(|_| output.contains("/_objs/")) {
        return stem.strip_suffix(".pic").unwrap_or(stem).to_owned();
    }
    match BESIDE_JAR.iter().find_map(|end| name.strip_suffix(end)) {
        Some(stem) => format!("{stem}.jar"),
        None => name.to_owned(),
    }
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_the_source_and_never_guesses_its_ending() {
        for (source, output, expected) in [
            ("app/main.c", "bin/app/_objs/app/main.pic.d", "main.c"),
            ("", "bin/app/_objs/app/main.pic.d", "main"),
            ("", "bin/app/_objs/app/config.h.d", "config.h"),
            ("", "bin/app/generated.d", "generated.d"),
            ("", "bin/j/libcart-native-header.jar", "libcart.jar"),
            ("", "bin/j/libcart-hjar.jar", "libcart-hjar.jar"),
            ("", "k8/testlogs/t/cart_test/test.exited_prematurely", "cart_test"),
            ("", "k8/testlogs/t/cart_test/shard_1_of_2/test.xml", "shard_1_of_2"),
            ("", "bin/data/test.xml", "test.xml"),
            ("", "", ""),
        ] {
            assert_eq!(action_name(source, output), expected);
        }
    }
}
