use proptest::prelude::*;

use super::*;

fn live(values: &[String]) -> Masker {
    Secrets::new(values, Extent::Parts).live_masker()
}

fn masked(secret: &str, report: &str) -> String {
    let mut output = Vec::new();
    Secrets::new([secret], Extent::Parts).copy(report.as_bytes(), &mut output).unwrap();
    String::from_utf8(output).unwrap()
}

#[test]
fn only_a_possible_secret_is_held_back() {
    let mut masker = live(&["token\n".into()]);
    assert_eq!(masker.push(b"a tok"), b"a ");
    assert_eq!(masker.push(b"en"), b"***");
    assert_eq!(masker.push(b", top, to"), b", top, ");
    assert_eq!(masker.finish(), b"to");
}

#[test]
fn long_lines_of_a_secret_are_masked_alone() {
    let mut masker = live(&["{\r\n  first line\r\n}".into()]);
    assert_eq!(masker.push(b"> {\n> first line\n> }\n"), b"> {\n> ***\n> }\n");
}

#[test]
fn a_secret_is_masked_in_string_literals() {
    let mut masker = live(&[r#"a\b"c'd"#.into()]);
    assert_eq!(masker.push(br#"'a\\b"c\'d' "a\\b\"c'd""#), br#"'***' "***""#);
    for (secret, printed) in [
        ("aäb", r"a\u00e4b"),
        ("aäb", r"a\xc3\xa4b"),
        ("a$b", r"a\$b"),
        ("a'b", r"a'\''b"),
        ("a\"b", r#"a\\"b"#),
        ("a&/", r"a\u0026/"),
        ("a&/", r"a&\/"),
    ] {
        assert_eq!(live(&[secret.into()]).push(printed.as_bytes()), b"***", "{printed}");
    }
}

#[test]
fn a_shortened_secret_is_masked() {
    let mut masker = live(&["abcdefghijklmnopqrstuvwxyz0123456789".into()]);
    assert_eq!(masker.push(b"'abcdefghijkl...xyz0123456789' klmnop."), b"'***...***' klmnop.");
}

proptest! {
    #[test]
    fn chunks_are_masked_like_the_whole_text(
        secrets in prop::collection::vec("[ab]{1,6}", 1..4),
        chunks in prop::collection::vec("[abab.]{0,7}", 0..12),
    ) {
        let text = chunks.concat();
        let (mut expected, mut hidden_until) = (String::new(), 0);
        for at in 0..text.len() {
            let here = secrets.iter().filter(|secret| text[at..].starts_with(*secret));
            let length = here.map(String::len).max().unwrap_or(0);
            if at >= hidden_until {
                expected += if length > 0 { "***" } else { &text[at..=at] };
            }
            hidden_until = hidden_until.max(at + length);
        }
        let mut masker = live(&secrets);
        let mut output: Vec<_> = chunks.iter().flat_map(|it| masker.push(it.as_bytes())).collect();
        output.extend(masker.finish());
        prop_assert_eq!(String::from_utf8(output).unwrap(), expected);
    }
}

#[test]
fn masks_entities_cdata_and_secrets_that_look_escaped() {
    assert_eq!(masked("a<&>'\"", "&lt;a&lt;&amp;&gt;&apos;&quot;&"), "&lt;***&");
    assert_eq!(masked("a]]>b", "<![CDATA[a]]]]><![CDATA[>b]]>"), "<![CDATA[***]]>");
    assert_eq!(masked("a&lt;", "a&lt; a&amp;lt; a<"), "*** *** a<");
}

#[test]
fn masks_an_escape_that_spans_two_chunks() {
    let before = ".".repeat(COPIED_BYTES as usize - 3);
    assert_eq!(masked("a&b", &format!("{before}a&amp;b")), before + "***");
}

proptest! {
    #[test]
    fn any_mix_of_escapes_is_masked_and_nothing_else_changes(
        characters in prop::collection::vec(("[A-C<\"é😀]", 0..3_usize), 1..9),
        around in "(&|#|x|;|9|amp|]]>){0,9} ",
    ) {
        let secret: String = characters.iter().map(|(it, _)| it.as_str()).collect();
        let spell = |(text, form): &(String, usize)| {
            let code = u32::from(text.chars().next().unwrap());
            [text.clone(), format!("&#{code};"), format!("&#x{code:04X};")][*form].clone()
        };
        let spelled: String = characters.iter().map(spell).collect();
        let report = format!("{around}{spelled}{around}");
        prop_assert_eq!(masked(&secret, &report), format!("{around}***{around}"));
    }
}

#[test]
fn a_text_without_a_secret_is_not_copied() {
    let secrets = Secrets::new(["sésame", " "], Extent::WholeValues);
    assert_eq!(secrets.mask("open &amp; shut", "-"), None);
    assert_eq!(secrets.mask("sésame, sÃ©same, s&#233;same", "-").unwrap(), "-, -, -");
}

proptest! {
    #[test]
    fn chunks_of_a_report_are_masked_like_the_whole_text(
        pieces in prop::collection::vec("a|<|&|&lt;|&#60;|]|]]><!\\[CDATA\\[|;|\\.", 0..40),
        chunk_bytes in 1..20_usize,
    ) {
        let secrets = Secrets::new(["a<a", "]a"], Extent::WholeValues);
        let text = pieces.concat();
        let mut masker = secrets.masker("***");
        let mut output = Vec::from_iter(text.as_bytes().chunks(chunk_bytes).flat_map(|chunk| masker.push(chunk)));
        output.extend(masker.finish());
        prop_assert_eq!(String::from_utf8(output).unwrap(), secrets.mask(&text, "***").unwrap_or(text));
    }
}
