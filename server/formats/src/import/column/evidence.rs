//! The rules that turn the shapes of a column's cells into the column's type.
//!
//! The rules apply in order. The first one that objects decides which cell the user's message quotes.
//!
//! A *shape* is what one cell looks like by itself. A *loose* number is one that JSON would refuse, such as `.73` or
//! `+49`. These examples have commas between their cells, and no `--decimal`:
//!
//! | Cells | Shapes | Result |
//! |---|---|---|
//! | `12`, `12.25` | `Plain`, `Fraction(Point)` | numbers |
//! | `1,250`, `7.5` | `Either(Comma)`, `Short` | numbers: the point is decimal, so the first is 1250 |
//! | `1,250`, `7` | `Either(Comma)`, `Plain` | ambiguous: 1250 or 1.25 |
//! | `1.9`, `1.10` | `Short`, `Padded` | text: they may be versions |
//! | `75001`, `01234` | `Plain`, `Code` | text: a number would lose the zero |
//! | `80,443,993` | `Grouped(Point)` | text: it may be a list |
//! | `12%` | `Decorated` | text: the import does not read this notation |

use std::collections::BTreeMap;

use super::Decimal::{self, Comma, Point};
use super::shape::Shape;
use super::{ColumnType, Example, Locale};

/// The shapes which show that the decimal separator is a point.
const POINTS: [Shape; 3] = [Shape::Fraction(Point), Shape::Short, Shape::Padded];
/// The numbers that show no decimal separator for certain.
const UNDECIDED: [Shape; 5] =
    [Shape::Plain, Shape::Grouped(Point), Shape::Grouped(Comma), Shape::Either(Point), Shape::Either(Comma)];
const LOOSE: [Shape; 3] = [Shape::Loose(Some(Point)), Shape::Loose(Some(Comma)), Shape::Loose(None)];

/// All that is known about one column.
pub(super) struct Evidence<'a> {
    pub(super) observed: &'a BTreeMap<Shape, Example>,
    /// One more shape, which counts as if it had been observed.
    pub(super) added: Option<Shape>,
    pub(super) locale: Locale,
}

/// Why a column has no type other than text. A variant holds the shape to blame.
#[derive(Clone, Copy, Debug)]
pub(super) enum Objection {
    /// A cell is plainly no number, so the user needs no warning.
    Identifier,
    /// A cell does not have the type of the others.
    Mixed(Shape),
    /// A cell may not be a number. With `--decimal`, it would count as one.
    MaybeText(Shape),
    /// The cells are probably numbers, but a guess could be wrong by a factor of 1,000.
    Ambiguous(Shape),
    /// A cell is a number in a notation that the import does not read.
    UnsupportedNotation(Shape),
}

impl Evidence<'_> {
    /// Returns the type that all cells have, or why the column stays text.
    pub(super) fn decide(&self) -> Result<ColumnType, Objection> {
        self.refuse_identifiers()?;
        self.refuse(&[Shape::Text], Objection::Mixed)?;
        self.refuse(&[Shape::Decorated], Objection::UnsupportedNotation)?;
        self.check_loose_numbers()?;

        // Only booleans and numbers are left.
        let has_numbers = self.has_fraction() || self.has_any(&LOOSE) || self.has_any(&UNDECIDED);
        if !has_numbers {
            return Ok(ColumnType::Boolean);
        }
        self.refuse(&[Shape::Boolean], Objection::Mixed)?;

        let decimal = match self.locale.given {
            Some(decimal) => decimal,
            None => self.infer_decimal()?,
        };
        self.refuse_other_decimal(decimal)?;
        Ok(ColumnType::Number(decimal))
    }

    /// Objects to codes and addresses, which only look like numbers.
    fn refuse_identifiers(&self) -> Result<(), Objection> {
        if self.has(Shape::Code) {
            // Beside integers, `01234` is as expected. Beside `7.5`, it deserves a warning.
            let is_unexpected = self.has_fraction() || self.has_any(&LOOSE);
            return Err(if is_unexpected { Objection::Mixed(Shape::Code) } else { Objection::Identifier });
        }

        // Beside `7,5`, the points of `192.168.178.101` group thousands.
        if self.has(Shape::Address) && !self.has(Shape::Fraction(Comma)) {
            return Err(Objection::Identifier);
        }
        Ok(())
    }

    /// Accepts loose numbers only if the user has named a decimal separator that fits them.
    fn check_loose_numbers(&self) -> Result<(), Objection> {
        // Without a fraction beside it, `+49` may be a dialling code, whatever the separator of other columns is.
        let has_loose_fraction = self.has_any(&[Shape::Loose(Some(Point)), Shape::Loose(Some(Comma))]);
        if !self.has_fraction() && !has_loose_fraction {
            self.refuse(&[Shape::Loose(None)], Objection::UnsupportedNotation)?;
        }

        match self.locale.given {
            None => self.refuse(&LOOSE, Objection::MaybeText),
            Some(Point) => self.refuse(&[Shape::Loose(Some(Comma))], Objection::Mixed),
            Some(Comma) => self.refuse(&[Shape::Loose(Some(Point))], Objection::Mixed),
        }
    }

    /// Finds the decimal separator when the user has named none.
    fn infer_decimal(&self) -> Result<Decimal, Objection> {
        // `1.9` beside `1.10` suggests versions.
        if self.has(Shape::Short) && self.has(Shape::Padded) {
            return Err(Objection::MaybeText(Shape::Padded));
        }

        if self.has_any(&POINTS) {
            return Ok(Point);
        }
        if self.has(Shape::Fraction(Comma)) {
            // Where commas separate cells, `"22,80"` is as likely a list.
            if self.locale.separator == b',' {
                return Err(Objection::MaybeText(Shape::Fraction(Comma)));
            }
            return Ok(Comma);
        }

        // No cell shows its separator. A point is the default, unless something speaks against it.
        self.refuse(&[Shape::Grouped(Point), Shape::Grouped(Comma)], Objection::MaybeText)?;
        self.refuse(&[Shape::Either(Comma)], Objection::Ambiguous)?;
        // Spreadsheets separate with semicolons where the decimal separator is a comma.
        if self.locale.separator == b';' || self.locale.has_decimal_commas {
            self.refuse(&[Shape::Either(Point)], Objection::Ambiguous)?;
        }
        Ok(Point)
    }

    /// Objects to cells that are numbers only with the other decimal separator.
    fn refuse_other_decimal(&self, decimal: Decimal) -> Result<(), Objection> {
        match decimal {
            Point => self.refuse(&[Shape::Fraction(Comma), Shape::Grouped(Comma)], Objection::Mixed),
            Comma => {
                self.refuse(&POINTS, Objection::Mixed)?;
                self.refuse(&[Shape::Grouped(Point)], Objection::Mixed)
            }
        }
    }

    /// Raises `objection` against the first of `shapes` that the column has.
    fn refuse(&self, shapes: &[Shape], objection: fn(Shape) -> Objection) -> Result<(), Objection> {
        match shapes.iter().find(|shape| self.has(**shape)) {
            Some(shape) => Err(objection(*shape)),
            None => Ok(()),
        }
    }

    fn has_fraction(&self) -> bool {
        self.has_any(&POINTS) || self.has(Shape::Fraction(Comma))
    }

    fn has_any(&self, shapes: &[Shape]) -> bool {
        shapes.iter().any(|shape| self.has(*shape))
    }

    fn has(&self, shape: Shape) -> bool {
        self.added == Some(shape) || self.observed.contains_key(&shape)
    }
}
