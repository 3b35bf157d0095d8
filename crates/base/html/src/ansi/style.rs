//! Maps the colours and text attributes of ANSI SGR sequences (`ESC [ … m`) to a fixed set of CSS
//! classes.

use anstyle_parse::Params;

/// Class names of the eight basic colours. Black and white have none: one of them is unreadable in
/// either theme.
const COLOURS: [&str; 8] =
    ["", "t-red", "t-green", "t-yellow", "t-blue", "t-magenta", "t-cyan", ""];

/// How a piece of text looks. All colours are reduced to six hues that are readable in both themes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// An index of `COLOURS`: bit 0 is red, bit 1 green, bit 2 blue.
    colour: u8,
    attributes: u8,
}

const BOLD: u8 = 1;
const FAINT: u8 = 2;
const ITALIC: u8 = 4;
const UNDERLINE: u8 = 8;
const INVERSE: u8 = 16;
const BACKGROUND: u8 = 32;

impl Style {
    /// The class names that produce this style; none for plain text.
    pub fn classes(self) -> impl Iterator<Item = &'static str> {
        let attributes = [
            (BOLD, "t-bold"),
            (FAINT, "t-faint"),
            (ITALIC, "t-italic"),
            (UNDERLINE, "t-underline"),
            (INVERSE | BACKGROUND, "t-shaded"),
        ];
        attributes
            .into_iter()
            .filter_map(move |(bits, class)| (self.attributes & bits != 0).then_some(class))
            .chain([COLOURS[usize::from(self.colour)]])
            .filter(|class| !class.is_empty())
    }

    pub(super) fn apply(&mut self, params: &Params) {
        let mut params = params.iter();
        while let Some(&[code, ref subparams @ ..]) = params.next() {
            match code {
                0 => *self = Self::default(),
                1 => self.attributes |= BOLD,
                2 => self.attributes |= FAINT,
                3 => self.attributes |= ITALIC,
                // `4:0` turns underlining off.
                4 if subparams != [0] => self.attributes |= UNDERLINE,
                7 => self.attributes |= INVERSE,
                22 => self.attributes &= !(BOLD | FAINT),
                23 => self.attributes &= !ITALIC,
                4 | 24 => self.attributes &= !UNDERLINE,
                27 => self.attributes &= !INVERSE,
                30..=37 | 90..=97 => self.colour = (code % 10) as u8,
                39 => self.colour = 0,
                40..=47 | 100..=107 => self.attributes |= BACKGROUND,
                49 => self.attributes &= !BACKGROUND,
                // An extended colour for the text, the background or the underline.
                38 | 48 | 58 => {
                    // The colour follows as further parameters (`38;5;N`) or as subparameters
                    // (`38:5:N`).
                    let colour = match *subparams {
                        [] => extended_colour(params.by_ref().flatten().copied()),
                        [2, _colour_space, red, green, blue] => Some(hue([red, green, blue])),
                        _ => extended_colour(subparams.iter().copied()),
                    };
                    match code {
                        38 => self.colour = colour.unwrap_or(0),
                        48 => self.attributes |= BACKGROUND,
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }
}

/// Reads `5;INDEX` (xterm's 256 colours) or `2;R;G;B`.
fn extended_colour(mut values: impl Iterator<Item = u16>) -> Option<u8> {
    match (values.next()?, values.next()?) {
        (5, basic @ 0..16) => Some((basic % 8) as u8),
        // Indexes 16 to 231 are a cube with six levels of each channel; the rest are greys.
        (5, cube @ 16..232) => Some(hue([(cube - 16) / 36, (cube - 16) / 6 % 6, (cube - 16) % 6])),
        (2, red) => Some(hue([red, values.next()?, values.next()?])),
        _ => None,
    }
}

/// The basic colour made of the channels that have more than half of the strongest one's value.
fn hue([red, green, blue]: [u16; 3]) -> u8 {
    let half = red.max(green).max(blue) / 2;
    u8::from(red > half) | u8::from(green > half) << 1 | u8::from(blue > half) << 2
}
