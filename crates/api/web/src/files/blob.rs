//! `/blob/…` and `/raw/…`: one file of the CAS, as pages of text, as an image, or as a download.

use bbb_html::{Nav, Page, Url, ansi, copy_button, empty, format, paging};
use maud::html;
use serde::Serialize;

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::error::Error;
use crate::listings::{file_name, first_non_empty};
use crate::request::{PageRequest, PageResult};
use crate::{raw, urls};

const PAGE_BYTES: u64 = 128 << 10;

#[derive(Serialize)]
struct FileView<'a> {
    name: &'a str,
    digest: String,
    size_bytes: u64,
    raw_url: Url,
    offset: u64,
    /// Without secrets. Null for a binary file.
    text: Option<String>,
    /// The parameter `offset` of the next page.
    next: Option<u64>,
}

pub(super) async fn download(request: PageRequest) -> PageResult {
    let address = AddressedBlob::of(&request)?;
    let name = request.url.get("name").unwrap_or(request.param("hash"));
    raw::blob(&address.stores, &address.digest, name, address.secrets(&request).await?).await
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let address = AddressedBlob::of(&request)?;
    let size_bytes = address.digest.size_bytes();
    let offset = request.parsed("offset")?.unwrap_or(0);
    if offset > size_bytes {
        return Err(Error::bad_request(format!("offset={offset} is past the end of the file.")));
    }
    let mut bytes = address.read(address.digest, offset, PAGE_BYTES).await?;
    let has_more = offset + PAGE_BYTES < size_bytes;
    if has_more {
        bytes.truncate(page_end(&bytes));
    }
    let name = request.url.get("name").unwrap_or_default();
    let secrets = address.secrets(&request).await?;
    let text = (!bytes.contains(&0)).then(|| secrets.output(&bytes));
    let keep = |url: Url, name| url.with(name, request.url.get(name).unwrap_or_default());
    let raw_url = urls::raw(&address.instance, &address.digest, name);
    let file = FileView {
        name,
        digest: digest_text(&address.digest),
        size_bytes,
        raw_url: ["action", "test", "build", "at"].into_iter().fold(raw_url, keep),
        offset,
        text,
        next: has_more.then_some(offset + bytes.len() as u64),
    };
    request.respond(&file, |file| draw(&request.url, file))
}

/// Where to cut a page: after its last line, or else before its last character.
fn page_end(bytes: &[u8]) -> usize {
    let after_line = bytes.iter().rposition(|&byte| byte == b'\n').map(|index| index + 1);
    // In UTF-8, bytes of the form `10xxxxxx` continue a character.
    let before_char = bytes.iter().rposition(|&byte| byte & 0xc0 != 0x80);
    after_line.or(before_char).filter(|&end| end > 0).unwrap_or(bytes.len())
}

fn draw(url: &Url, file: &FileView<'_>) -> Page {
    let page = Page::new(Nav::Builds, first_non_empty([file_name(file.name), "File"]))
        .meta(format::bytes(file.size_bytes))
        .meta(html! { @if file.name.contains('/') { code { (file.name) } } })
        .action(copy_button("Copy digest", &file.digest))
        .action(html! { a.button href=(file.raw_url) download { "Download" } });
    if raw::inline_type(file.name).is_some_and(|kind| kind.starts_with("image/")) {
        return page.body(html! { div { img src=(file.raw_url) alt=(file.name); } });
    }
    match &file.text {
        None => page.body(empty("This file is not text", "Download it to look inside.")),
        Some(_) if file.size_bytes == 0 => page.body(empty("This file is empty", "")),
        Some(text) => {
            let end = file.next.unwrap_or(file.size_bytes);
            let range = format!("Bytes {} to {}", format::count(file.offset), format::count(end));
            let previous = (file.offset > 0)
                .then(|| url.with("offset", file.offset.saturating_sub(PAGE_BYTES)));
            let next = file.next.map(|offset| url.with("offset", offset));
            page.body(ansi::block(text.as_bytes())).body(paging(&range, previous, next))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::page_end;

    #[test]
    fn pages_end_between_lines_or_characters_and_are_never_empty() {
        assert_eq!(page_end(b"one\ntwo"), 4);
        assert_eq!(page_end(&"ab€".as_bytes()[..4]), 2);
        assert_eq!(page_end(&[b'a', 0x80, 0x80]), 3);
    }
}
