//! Writes layers as plain tar streams.

/// A layer from entries such as `a/` (a folder), `a=text`, `a->target` (a symlink), `a=>target` (a
/// hard link), `a!` (the device 0:0) and `a*9` (a sparse file that is a hole of 9 bytes). All have
/// mode 4000 and belong to the user 205001.
pub(crate) fn layer<S: AsRef<str>>(entries: impl IntoIterator<Item = S>) -> Vec<u8> {
    let mut tar = Vec::new();
    for entry in entries {
        let entry = entry.as_ref();
        let (kind, path, target, content) = if let Some((path, target)) = entry.split_once("->") {
            (b'2', path, target, "")
        } else if let Some((path, target)) = entry.split_once("=>") {
            (b'1', path, target, "")
        } else if let Some((path, content)) = entry.split_once('=') {
            (b'0', path, "", content)
        } else if let Some((path, size)) = entry.split_once('*') {
            (b'S', path, size, "")
        } else {
            (if entry.ends_with('!') { b'3' } else { b'5' }, entry.trim_end_matches('!'), "", "")
        };
        let mut header = [0; 512];
        let mut put =
            |at: usize, text: &str| header[at..at + text.len()].copy_from_slice(text.as_bytes());
        put(0, path);
        put(100, "0004000");
        put(108, &format!("{:07o}", 205_001));
        put(124, &format!("{:011o}", content.len()));
        put(136, "00000000001");
        put(148, "        ");
        if kind == b'S' {
            put(257, "ustar  ");
            put(483, &format!("{:011o}", target.parse::<u64>().unwrap()));
        } else {
            put(157, target);
            put(257, "ustar\x0000");
        }
        header[156] = kind;
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        tar.extend(header);
        tar.extend(content.as_bytes());
        tar.resize(tar.len().next_multiple_of(512), 0);
    }
    tar.extend([0; 1024]);
    tar
}
