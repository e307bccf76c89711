//! Search, sorting and pagination. State lives in the URL, so it survives reloads and navigation.
//!
//! For example, `/roles?text=web&sort=-users&page=2` searches for "web", and sorts by the column `users` in descending
//! order. A handler filters its rows with [`Listing::matches`], and passes the rest to [`Listing::arrange`].

use axum::http::Uri;
use knot_routes::api::path::encode;

use super::form::Fields;

pub(crate) const PAGE_ROWS: usize = 100;

/// A column's name in the parameter `sort`, and its title. An empty name disables sorting.
pub(crate) type Column = (&'static str, &'static str);

/// The value by which a row sorts in one column.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SortKey {
    Number(i64),
    Text(String),
}

impl SortKey {
    /// Sorts by text, ignoring case.
    pub(crate) fn text(text: &str) -> Self {
        Self::Text(text.to_lowercase())
    }

    pub(crate) fn count(number: impl TryInto<i64>) -> Self {
        Self::Number(number.try_into().unwrap_or(i64::MAX))
    }
}

impl From<bool> for SortKey {
    /// `true` sorts first.
    fn from(holds: bool) -> Self {
        Self::Number(i64::from(!holds))
    }
}

/// The search, order and page that a request asks for.
#[derive(Clone, Debug)]
pub(crate) struct Listing {
    path: String,
    /// Name of the search parameter.
    search: &'static str,
    columns: &'static [Column],
    /// The text to search for.
    pub(crate) text: String,
    /// Further parameters of the search, which all links repeat.
    kept: Vec<(&'static str, String)>,
    sort: String,
    is_descending: bool,
    /// The number of the page, from 1.
    page: usize,
    /// The number of matches on all pages. [`Self::arrange`] sets it.
    pub(crate) found: usize,
}

/// A column's heading, with the link that sorts by it.
pub(crate) struct Head {
    pub(crate) title: &'static str,
    pub(crate) is_number: bool,
    pub(crate) href: Option<String>,
    /// The `aria-sort` value.
    pub(crate) order: Option<&'static str>,
}

/// Titles of numeric columns.
const NUMERIC_TITLES: [&str; 6] = ["Users", "Spaces", "Compute units", "Storage units", "Changes", "Fields"];

impl Listing {
    /// Sorts by the first column by default.
    pub(crate) fn new(path: &str, uri: &Uri, columns: &'static [Column]) -> Self {
        Self::searching("text", path, uri, columns)
    }

    /// Like [`Self::new`], with the search text in the parameter `search`.
    pub(crate) fn searching(search: &'static str, path: &str, uri: &Uri, columns: &'static [Column]) -> Self {
        let fields = Fields::from_query(uri);
        let sort = fields.get("sort");
        let (name, is_descending) = sort.strip_prefix('-').map_or((sort, false), |name| (name, true));
        let is_sortable = !name.is_empty() && columns.iter().any(|(column, _)| *column == name);
        let sort = if is_sortable { name } else { default_sort(columns) };

        Self {
            path: path.to_owned(),
            search,
            columns,
            text: fields.text(search),
            kept: Vec::new(),
            sort: sort.to_owned(),
            is_descending: is_sortable && is_descending,
            page: fields.get("page").parse().unwrap_or(1).max(1),
            found: 0,
        }
    }

    /// Makes all links repeat the parameter `name` with these values.
    pub(crate) fn keeping(mut self, name: &'static str, values: &[String]) -> Self {
        self.kept.extend(values.iter().map(|value| (name, value.clone())));
        self
    }

    /// Whether any of a row's `texts` contains the search text, ignoring case.
    pub(crate) fn matches(&self, texts: &[&str]) -> bool {
        let wanted = self.text.to_lowercase();
        texts.iter().any(|text| text.to_lowercase().contains(&wanted))
    }

    /// Sorts and returns the current page. The first column breaks ties.
    pub(crate) fn arrange<T>(&mut self, rows: Vec<T>, key: impl Fn(&T, &str) -> SortKey) -> Vec<T> {
        self.found = rows.len();
        self.page = self.page.min(self.page_count());

        let first = default_sort(self.columns);
        let mut keyed: Vec<(SortKey, SortKey, T)> =
            rows.into_iter().map(|row| (key(&row, &self.sort), key(&row, first), row)).collect();
        keyed.sort_by(|(left, left_tie_break, _), (right, right_tie_break, _)| {
            let order = if self.is_descending { right.cmp(left) } else { left.cmp(right) };
            order.then_with(|| left_tie_break.cmp(right_tie_break))
        });

        keyed.into_iter().map(|(_, _, row)| row).skip((self.page - 1) * PAGE_ROWS).take(PAGE_ROWS).collect()
    }

    fn page_count(&self) -> usize {
        self.found.div_ceil(PAGE_ROWS).max(1)
    }

    /// The URL of the same search with another order and page. It omits default values.
    fn url(&self, sort: &str, page: usize) -> String {
        let sort = if sort == default_sort(self.columns) { "" } else { sort };
        let page = if page == 1 { String::new() } else { page.to_string() };
        self.url_with(&[("sort", sort), ("page", &page)])
    }

    /// The URL of the same search with these parameters, unless they are empty.
    pub(crate) fn url_with(&self, more: &[(&str, &str)]) -> String {
        let kept = self.kept.iter().map(|(name, value)| (*name, value.as_str()));
        let params = [(self.search, self.text.as_str())].into_iter().chain(kept).chain(more.iter().copied());
        let params =
            params.filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}={}", encode(value)));
        let query = params.collect::<Vec<_>>().join("&");
        if query.is_empty() { self.path.clone() } else { format!("{}?{query}", self.path) }
    }

    /// The current value of the parameter `sort`.
    pub(crate) fn order(&self) -> String {
        format!("{}{}", if self.is_descending { "-" } else { "" }, self.sort)
    }

    pub(crate) fn has_default_sort(&self) -> bool {
        self.columns.first().is_some_and(|(name, _)| *name == self.sort) && !self.is_descending
    }

    /// The URL of the current page.
    pub(crate) fn here(&self) -> String {
        self.url(&self.order(), self.page)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn search(&self) -> &str {
        self.search
    }

    pub(crate) fn heads(&self) -> Vec<Head> {
        self.columns.iter().map(|&(name, title)| self.head(name, title)).collect()
    }

    fn head(&self, name: &str, title: &'static str) -> Head {
        let is_number = NUMERIC_TITLES.contains(&title);
        if name.is_empty() {
            return Head { title, is_number, href: None, order: None };
        }

        // The link of the sorted column reverses its order.
        let (order, next_sort) = if name != self.sort {
            (None, name.to_owned())
        } else if self.is_descending {
            (Some("descending"), name.to_owned())
        } else {
            (Some("ascending"), format!("-{name}"))
        };
        Head { title, is_number, href: Some(self.url(&next_sort, 1)), order }
    }

    /// Says which rows the page shows, such as "101 to 200 of 250", if there are several pages.
    pub(crate) fn part(&self) -> Option<String> {
        let begin = (self.page - 1) * PAGE_ROWS;
        let end = (begin + PAGE_ROWS).min(self.found);
        (self.page_count() > 1).then(|| format!("{} to {end} of {}", begin + 1, self.found))
    }

    /// Previous and next page URLs.
    pub(crate) fn neighbours(&self) -> (Option<String>, Option<String>) {
        let page = |page: usize| self.url(&self.order(), page);
        let previous = (self.page > 1).then(|| page(self.page - 1));
        let next = (self.page < self.page_count()).then(|| page(self.page + 1));
        (previous, next)
    }
}

fn default_sort(columns: &[Column]) -> &'static str {
    columns.first().map_or("", |&(name, _)| name)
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
            "users" => SortKey::count(row % 10),
            _ => SortKey::count(*row),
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
