//! Refuses a template whose syntax tree is too deep to compile.
//!
//! minijinja limits nested brackets and blocks. But each operator of `1 + 1 + …`, and each `elif`, adds a level too, and
//! its compiler would overflow the stack.
//!
//! The depth is estimated from the lexer's tokens, before any tree exists. Tokens in a row add up, but elements between
//! commas do not: `a + b + c` counts 5, and `[a + b, c, d]` counts 4, for the bracket and its longest element.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;

const TOKENS_MAX: usize = 2_000;
const BRANCHES_MAX: usize = 1_000;

/// The tokens of the current element within one pair of brackets, and of the longest earlier one.
#[derive(Default)]
struct Level {
    current: usize,
    longest: usize,
}

/// Estimates the depth of the syntax tree by counting the tokens in a row.
#[derive(Default)]
struct DepthCounter {
    level: Level,
    /// The levels of the enclosing brackets, the innermost last.
    outer: Vec<Level>,
    /// The `elif` branches of the whole template so far.
    branches: usize,
}

impl DepthCounter {
    fn count(&mut self, token: &Token<'_>) {
        let longest = self.level.current.max(self.level.longest);
        if matches!(token, Token::VariableStart | Token::BlockStart) {
            self.level = Level::default();
            self.outer.clear();
        } else if matches!(token, Token::ParenOpen | Token::BracketOpen | Token::BraceOpen) {
            // The parser keeps the enclosing expressions on its stack.
            let inner = Level { current: self.level.current + 1, longest: 0 };
            self.outer.push(std::mem::replace(&mut self.level, inner));
        } else if matches!(token, Token::ParenClose | Token::BracketClose | Token::BraceClose) {
            // A pair of brackets is as deep as its longest element.
            self.level = Level { current: longest, ..self.outer.pop().unwrap_or_default() };
        } else if matches!(token, Token::Comma) {
            // Elements are siblings, so the next one starts again at the opening bracket.
            let current = self.outer.last().map_or(0, |around| around.current + 1);
            self.level = Level { current, longest };
        } else {
            self.level.current += 1;
            self.branches += usize::from(matches!(token, Token::Ident("elif")));
        }
    }
}

/// Fails with the line and the problem if the template is too deep. Errors of syntax are left to the parser.
pub(super) fn check(source: &str, syntax: SyntaxConfig) -> Result<(), (usize, String)> {
    let mut counter = DepthCounter::default();
    for (token, span) in tokenize(source, false, syntax).map_while(Result::ok) {
        counter.count(&token);

        let line = span.start_line as usize;
        if counter.level.current > TOKENS_MAX {
            return Err((line, format!("an expression has at most {TOKENS_MAX} operators and operands in a row")));
        }
        if counter.branches > BRANCHES_MAX {
            return Err((line, format!("a template has at most {BRANCHES_MAX} `elif` branches")));
        }
    }
    Ok(())
}
