fn main() {
    println!("{}\n{}", url::URL, file!());
}

// The argument of the failing test is a filter, which this name matches.
#[test]
fn fails_with_an_argument() {
    assert_eq!(url::URL, "https://ci.example/api/builds");
    assert_eq!(std::env::args().count(), 1);
}
