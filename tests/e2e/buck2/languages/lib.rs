pub fn double(number: u32) -> u32 {
    2 * number
}

#[test]
fn doubles() {
    assert_eq!(double(2), 4);
}
