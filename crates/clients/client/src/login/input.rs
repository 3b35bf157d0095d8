//! Reads an invitation or a token from stdin. At a terminal, it takes all lines of a paste, so that
//! none of them reaches the shell.

use std::io::{self, IsTerminal as _, Read as _};

use anyhow::Context as _;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::print;

const MAX_INPUT_BYTES: usize = 1 << 20;
/// A paste has ended after this much silence. A slow link delivers it in parts.
const PASTE_GAP_DECISECONDS: u8 = 3;

/// Reads all input, or from a terminal one paste. While the text `is_cut_off`, asks for more.
pub(super) fn read(what: &str, is_cut_off: impl Fn(&str) -> bool) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let outcome = if io::stdin().is_terminal() {
        read_terminal(what, is_cut_off, &mut bytes)
    } else {
        io::stdin().take(MAX_INPUT_BYTES as u64).read_to_end(&mut bytes).map(drop)
    };
    outcome.with_context(|| format!("cannot read the {what} from stdin"))?;
    Ok(bbb_textfile::decode(&bytes))
}

fn read_terminal(
    what: &str,
    is_cut_off: impl Fn(&str) -> bool,
    bytes: &mut Vec<u8>,
) -> io::Result<()> {
    prompt(&format!("Paste the {what}: "));
    let mut answered = 0;
    while read_once(bytes)? {
        read_rest_of_paste(bytes)?;
        // The last line of a paste waits for the user's Enter.
        if !matches!(bytes.last(), Some(b'\n' | b'\r')) {
            continue;
        }
        if bytes[answered..].trim_ascii().is_empty() || !is_cut_off(&bbb_textfile::decode(bytes)) {
            break;
        }
        answered = bytes.len();
        prompt("It is incomplete. Paste the rest, or press Enter: ");
    }
    Ok(())
}

/// Leaves the terminal's line mode meanwhile, which would hold back an unfinished line.
fn read_rest_of_paste(bytes: &mut Vec<u8>) -> io::Result<()> {
    let stdin = io::stdin();
    let usual = tcgetattr(&stdin)?;
    let mut unbuffered = usual.clone();
    unbuffered.local_modes.remove(LocalModes::ICANON);
    // The terminal times each read, because `poll` does not work for `/dev/tty` on macOS.
    unbuffered.special_codes[SpecialCodeIndex::VMIN] = 0;
    unbuffered.special_codes[SpecialCodeIndex::VTIME] = PASTE_GAP_DECISECONDS;
    tcsetattr(&stdin, OptionalActions::Now, &unbuffered)?;
    let mut drain = || {
        while read_once(bytes)? {}
        Ok(())
    };
    let outcome = drain();
    tcsetattr(&stdin, OptionalActions::Now, &usual)?;
    outcome
}

/// Returns whether more may follow.
fn read_once(bytes: &mut Vec<u8>) -> io::Result<bool> {
    let mut buffer = [0; 4096];
    let count = rustix::io::retry_on_intr(|| rustix::io::read(io::stdin(), &mut buffer))?;
    bytes.extend(&buffer[..count]);
    Ok(count > 0 && bytes.len() < MAX_INPUT_BYTES)
}

fn prompt(text: &str) {
    print(text);
    let _stays_unseen = io::Write::flush(&mut io::stdout());
}
