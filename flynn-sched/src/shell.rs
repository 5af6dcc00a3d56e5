//! Text in commands that people paste into a shell.

/// Quotes `text` so that a POSIX shell reads it as one word and runs nothing in it. Ordinary names and paths stay as they are.
///
/// Use it in a suggested command for text that a user chose, such as the path of a volume: an admin may paste the command.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:@%+,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    let mut word = String::from("'");
    for c in text.chars() {
        match c {
            // Inside quotes, fish reads a backslash as an escape. Outside them, all shells do.
            '\'' | '\\' => word.extend(['\'', '\\', c, '\'']),
            _ => word.push(c),
        }
    }
    word.push('\'');
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_that_a_shell_would_change_is_quoted() {
        for plain in ["/var/my_data-1", "example.com/a%20b", "tcp:80", "/bücher"] {
            assert_eq!(shell_word(plain), plain);
        }
        for (text, word) in [
            ("", "''"),
            ("*.example.com", "'*.example.com'"),
            ("/my data", "'/my data'"),
            ("/$(id)", "'/$(id)'"),
            ("/';id;'", r"'/'\'';id;'\'''"),
            (r"/a\b", r"'/a'\\'b'"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }
}
