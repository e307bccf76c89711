//! Search, sorting and pagination. State lives in the URL, so it survives reloads and navigation.

use axum::http::Uri;
use knot_routes::api::path::encode;

use super::form::Fields;

pub(crate) const PAGE_ROWS: usize = 100;

/// Query name and title. An empty name disables sorting.
pub(crate) type Column = (&'static str, &'static str);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Number(i64),
    Text(String),
}

impl Key {
    /// Case-insensitive.
    pub(crate) fn text(text: &str) -> Self {
        Self::Text(text.to_lowercase())
    }

    pub(crate) fn count(number: impl TryInto<i64>) -> Self {
        Self::Number(number.try_into().unwrap_or(i64::MAX))
    }
}

impl From<bool> for Key {
    /// `true` sorts first.
    fn from(holds: bool) -> Self {
        Self::Number(i64::from(!holds))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Listing {
    path: String,
    /// Name of the search parameter.
    search: &'static str,
    columns: &'static [Column],
    pub(crate) text: String,
    /// Further parameters of the search, which all links repeat.
    kept: Vec<(&'static str, String)>,
    sort: String,
    is_descending: bool,
    page: usize,
    /// Total matches.
    pub(crate) found: usize,
}

pub(crate) struct Head {
    pub(crate) title: &'static str,
    pub(crate) is_number: bool,
    pub(crate) href: Option<String>,
    /// The `aria-sort` value.
    pub(crate) order: Option<&'static str>,
}

/// Titles of numeric columns.
const NUMBERS: [&str; 6] = ["Users", "Spaces", "Compute units", "Storage units", "Changes", "Fields"];

impl Listing {
    /// Sorts by the first column by default.
    pub(crate) fn new(path: &str, uri: &Uri, columns: &'static [Column]) -> Self {
        Self::searching("text", path, uri, columns)
    }

    pub(crate) fn searching(search: &'static str, path: &str, uri: &Uri, columns: &'static [Column]) -> Self {
        let fields = Fields::of(uri);
        let sort = fields.get("sort");
        let (name, is_descending) = sort.strip_prefix('-').map_or((sort, false), |name| (name, true));
        let known = columns.iter().any(|(known, _)| !known.is_empty() && *known == name);
        let first = columns.first().map_or("", |(name, _)| name);
        Self {
            path: path.to_owned(),
            search,
            columns,
            text: fields.text(search),
            kept: Vec::new(),
            sort: if known { name } else { first }.to_owned(),
            is_descending: known && is_descending,
            page: fields.get("page").parse().unwrap_or(1).max(1),
            found: 0,
        }
    }

    pub(crate) fn keeping(mut self, name: &'static str, values: &[String]) -> Self {
        self.kept.extend(values.iter().map(|value| (name, value.clone())));
        self
    }

    pub(crate) fn matches(&self, texts: &[&str]) -> bool {
        let wanted = self.text.to_lowercase();
        texts.iter().any(|text| text.to_lowercase().contains(&wanted))
    }

    /// Sorts and returns the current page. The first column breaks ties.
    pub(crate) fn arrange<T>(&mut self, rows: Vec<T>, key: impl Fn(&T, &str) -> Key) -> Vec<T> {
        self.found = rows.len();
        self.page = self.page.min(self.pages());
        let first = self.columns.first().map_or("", |(name, _)| name);
        let keyed = rows.into_iter().map(|row| ((key(&row, &self.sort), key(&row, first)), row));
        let mut keyed: Vec<((Key, Key), T)> = keyed.collect();
        keyed.sort_by(|((one, one_name), _), ((other, other_name), _)| {
            let order = if self.is_descending { other.cmp(one) } else { one.cmp(other) };
            order.then_with(|| one_name.cmp(other_name))
        });
        keyed.into_iter().map(|(_, row)| row).skip((self.page - 1) * PAGE_ROWS).take(PAGE_ROWS).collect()
    }

    fn pages(&self) -> usize {
        self.found.div_ceil(PAGE_ROWS).max(1)
    }

    fn address(&self, sort: &str, page: usize) -> String {
        let first = self.columns.first().map_or("", |(name, _)| name);
        let page = if page == 1 { String::new() } else { page.to_string() };
        self.with(&[("sort", if sort == first { "" } else { sort }), ("page", &page)])
    }

    /// The URL of the same search with these parameters, unless they are empty.
    pub(crate) fn with(&self, more: &[(&str, &str)]) -> String {
        let kept = self.kept.iter().map(|(name, value)| (*name, value.as_str()));
        let params = [(self.search, self.text.as_str())].into_iter().chain(kept).chain(more.iter().copied());
        let params =
            params.filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}={}", encode(value)));
        let query = params.collect::<Vec<_>>().join("&");
        if query.is_empty() { self.path.clone() } else { format!("{}?{query}", self.path) }
    }

    pub(crate) fn order(&self) -> String {
        format!("{}{}", if self.is_descending { "-" } else { "" }, self.sort)
    }

    pub(crate) fn has_default_sort(&self) -> bool {
        self.columns.first().is_some_and(|(name, _)| *name == self.sort) && !self.is_descending
    }

    pub(crate) fn here(&self) -> String {
        self.address(&self.order(), self.page)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn search(&self) -> &str {
        self.search
    }

    pub(crate) fn heads(&self) -> Vec<Head> {
        let head = |(name, title): &Column| {
            let is_sorted = !name.is_empty() && *name == self.sort;
            let sort = if is_sorted && !self.is_descending { format!("-{name}") } else { (*name).to_owned() };
            Head {
                title,
                is_number: NUMBERS.contains(title),
                href: (!name.is_empty()).then(|| self.address(&sort, 1)),
                order: is_sorted.then_some(if self.is_descending { "descending" } else { "ascending" }),
            }
        };
        self.columns.iter().map(head).collect()
    }

    pub(crate) fn part(&self) -> Option<String> {
        let begin = (self.page - 1) * PAGE_ROWS;
        let end = (begin + PAGE_ROWS).min(self.found);
        (self.pages() > 1).then(|| format!("{} to {end} of {}", begin + 1, self.found))
    }

    /// Previous and next page URLs.
    pub(crate) fn neighbours(&self) -> (Option<String>, Option<String>) {
        let page = |page: usize| self.address(&self.order(), page);
        let before = (self.page > 1).then(|| page(self.page - 1));
        (before, (self.page < self.pages()).then(|| page(self.page + 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[("name", "Name"), ("users", "Users"), ("", "Permissions")];

    fn listing(query: &str) -> Listing {
        Listing::new("/roles", &format!("/roles{query}").parse().unwrap(), COLUMNS)
    }

    fn shown(listing: &mut Listing, rows: usize) -> Vec<usize> {
        listing.arrange((0..rows).collect(), |row, column| match column {
            "users" => Key::count(row % 10),
            _ => Key::count(*row),
        })
    }

    #[test]
    fn every_row_is_on_one_page() {
        let pages = ["", "?page=2", "?page=3"].map(|query| shown(&mut listing(query), 250));
        assert_eq!(pages.concat(), (0..250).collect::<Vec<_>>());
        let mut beyond = listing("?page=99");
        assert_eq!(shown(&mut beyond, 250).len(), 50);
        assert_eq!(beyond.part().as_deref(), Some("201 to 250 of 250"));
        assert_eq!(beyond.neighbours(), (Some("/roles?page=2".to_owned()), None));
        assert_eq!(shown(&mut listing("?page=0"), 0), [0; 0]);
    }

    #[test]
    fn rows_come_in_the_order_that_the_address_names() {
        let mut by_users = listing("?text=a+b&sort=-users&page=2");
        assert_eq!(shown(&mut by_users, 120)[0], 41);
        assert_eq!(by_users.here(), "/roles?text=a%20b&sort=-users&page=2");
        let heads = by_users.heads();
        assert_eq!(
            (heads[1].order, heads[1].href.as_deref()),
            (Some("descending"), Some("/roles?text=a%20b&sort=users"))
        );
        assert_eq!((heads[0].order, heads[0].href.as_deref()), (None, Some("/roles?text=a%20b")));
        assert!(heads[2].href.is_none());
        assert_eq!(listing("?sort=password").order(), "name");
    }
}
