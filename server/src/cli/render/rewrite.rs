//! Adds filters to a template's source where minijinja has no hook. Every token stays on its line.
//!
//! | Written | Compiled | So that |
//! |---|---|---|
//! | `a ~ b` | `(a)\|_text ~ (b)\|_text` | booleans and null print as in JSON |
//! | `set ns.a = b` | `set ns.a = (b)\|_shallow(offset)` | a loop that keeps nesting a value fails before the stack overflows |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use minijinja::machinery::ast::{BinOpKind, Call, CallArg, Expr, Macro, Stmt};
use minijinja::machinery::{Token, parse, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, State, Value};

use super::builtins::{DEPTH_MAX, ensure_shallow, spelled};

const OPEN: &str = "(";
/// A keyword may follow without a space.
const CLOSE_TEXT: &str = ")|_text ";

/// Where the expressions to rewrite end, by their start. Both are byte offsets.
#[derive(Default)]
struct Places {
    chains: BTreeMap<u32, u32>,
    assignments: BTreeMap<u32, u32>,
}

pub(super) fn rewrite(name: &str, source: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    let mut places = Places::default();
    places.statement(&parse(source, name, syntax.clone())?);
    let (mut insertions, mut equal_signs) = (Vec::new(), BTreeSet::new());
    for (token, span) in tokenize(source, false, syntax.clone()).map_while(Result::ok) {
        if matches!(token, Token::Tilde) {
            insertions.extend([(span.start_offset, CLOSE_TEXT.to_owned()), (span.end_offset, OPEN.to_owned())]);
        } else if matches!(token, Token::Assign) {
            equal_signs.insert(span.end_offset);
        }
    }
    for (start, end) in places.chains {
        insertions.extend([(start, OPEN.to_owned()), (end, CLOSE_TEXT.to_owned())]);
    }
    for (start, end) in places.assignments {
        let value = equal_signs.range(start..).next().expect("an assignment has an equals sign");
        insertions.extend([(*value, OPEN.to_owned()), (end, format!(")|_shallow({start})"))]);
    }
    // The sort is stable, so a chain closes before the assignment around it.
    insertions.sort_by_key(|(at, _)| *at);
    let (mut rewritten, mut rest) = (String::new(), source);
    for (at, text) in insertions {
        let (before, after) = rest.split_at(at as usize + rest.len() - source.len());
        rewritten.extend([before, &text]);
        rest = after;
    }
    Ok(rewritten + rest)
}

/// Call it for each evaluation, since it counts assignments.
pub(super) fn add_filters(environment: &mut Environment<'static>) {
    environment.add_filter("_text", |state: &State<'_, '_>, value: Value| {
        // The operator itself charges for strings, and refuses an undefined value.
        if value.as_str().is_some() || value.is_undefined() {
            return Ok(value);
        }
        spelled(state, &value, 0).map(|spelled| spelled.unwrap_or(value))
    });
    let counts = Mutex::new(BTreeMap::<u32, usize>::new());
    environment.add_filter("_shallow", move |state: &State<'_, '_>, value: Value, place: u32| {
        let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(place).or_default();
        *count += 1;
        // A check of every assignment would make appending to a list quadratic.
        if *count >= DEPTH_MAX && count.is_power_of_two() {
            ensure_shallow(state, &value, 0)?;
        }
        Ok::<_, Error>(value)
    });
}

impl Places {
    fn statement(&mut self, statement: &Stmt<'_>) {
        match statement {
            Stmt::EmitRaw(_) | Stmt::Continue(_) | Stmt::Break(_) => {}
            Stmt::Template(it) => self.block([], &it.children),
            Stmt::EmitExpr(it) => self.expression(&it.expr),
            Stmt::ForLoop(it) => {
                self.block(it.filter_expr.iter().chain([&it.iter]), it.body.iter().chain(&it.else_body))
            }
            Stmt::IfCond(it) => self.block([&it.expr], it.true_body.iter().chain(&it.false_body)),
            Stmt::WithBlock(it) => self.block(it.assignments.iter().map(|(_, value)| value), &it.body),
            Stmt::SetBlock(it) => self.block(&it.filter, &it.body),
            Stmt::AutoEscape(it) => self.block([&it.enabled], &it.body),
            Stmt::FilterBlock(it) => self.block([&it.filter], &it.body),
            Stmt::Macro(it) => self.declaration(it),
            Stmt::Do(it) => self.call(&it.call),
            Stmt::CallBlock(it) => {
                self.call(&it.call);
                self.declaration(&it.macro_decl);
            }
            Stmt::Set(it) => {
                // A plain variable does not outlive one pass of a loop.
                if !matches!(it.target, Expr::Var(_)) {
                    self.assignments.insert(it.span().start_offset, it.span().end_offset);
                }
                self.expression(&it.expr);
            }
        }
    }

    fn expression(&mut self, expression: &Expr<'_>) {
        match expression {
            Expr::Var(_) | Expr::Const(_) => {}
            Expr::Slice(it) => self.all([&it.start, &it.stop, &it.step].into_iter().flatten().chain([&it.expr])),
            Expr::UnaryOp(it) => self.expression(&it.expr),
            Expr::Compare(it) => self.all(it.ops.iter().map(|op| &op.expr).chain([&it.expr])),
            Expr::IfExpr(it) => self.all(it.false_expr.iter().chain([&it.test_expr, &it.true_expr])),
            Expr::Filter(it) => self.all(it.args.iter().map(value_of).chain(&it.expr)),
            Expr::Test(it) => self.all(it.args.iter().map(value_of).chain([&it.expr])),
            Expr::GetAttr(it) => self.expression(&it.expr),
            Expr::GetItem(it) => self.all([&it.expr, &it.subscript_expr]),
            Expr::Call(it) => self.call(it),
            Expr::List(it) => self.all(&it.items),
            Expr::Tuple(it) => self.all(&it.items),
            Expr::Map(it) => self.all(it.keys.iter().chain(&it.values)),
            Expr::BinOp(it) => {
                // The operators of `a ~ b ~ c` share their start, and the outermost comes first.
                if matches!(it.op, BinOpKind::Concat) {
                    self.chains.entry(it.span().start_offset).or_insert(it.span().end_offset);
                }
                self.all([&it.left, &it.right]);
            }
        }
    }

    fn declaration(&mut self, declared: &Macro<'_>) {
        self.block(&declared.defaults, &declared.body);
    }

    fn call(&mut self, call: &Call<'_>) {
        self.all(call.args.iter().map(value_of).chain([&call.expr]));
    }

    fn block<'a>(
        &mut self,
        head: impl IntoIterator<Item = &'a Expr<'a>>,
        body: impl IntoIterator<Item = &'a Stmt<'a>>,
    ) {
        self.all(head);
        for statement in body {
            self.statement(statement);
        }
    }

    fn all<'a>(&mut self, expressions: impl IntoIterator<Item = &'a Expr<'a>>) {
        for expression in expressions {
            self.expression(expression);
        }
    }
}

const fn value_of<'a>(argument: &'a CallArg<'a>) -> &'a Expr<'a> {
    let (CallArg::Pos(value) | CallArg::Kwarg(_, value) | CallArg::PosSplat(value) | CallArg::KwargSplat(value)) =
        argument;
    value
}
