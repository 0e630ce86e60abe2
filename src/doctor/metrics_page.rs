//! A parser for Prometheus metrics pages, with the functions that the checks need.

/// The samples of a page: name, labels, value.
#[derive(Clone, Debug, Default)]
pub(super) struct MetricsPage(Vec<(String, String, f64)>);

impl MetricsPage {
    pub(super) fn parse(text: &str) -> MetricsPage {
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            Some((name.to_owned(), labels.trim_end_matches('}').to_owned(), value.parse().ok()?))
        });
        MetricsPage(samples.collect())
    }

    /// Returns the samples of a metric, each with its labels and value.
    pub(super) fn samples(&self, name: &str) -> impl Iterator<Item = (Labels<'_>, f64)> {
        self.0.iter().filter(move |(own, ..)| own == name).map(|(_, labels, value)| (Labels(labels), *value))
    }

    /// Sums a metric over its labels. Returns `None` if the page does not have the metric.
    pub(super) fn sum(&self, name: &str) -> Option<f64> {
        let mut samples = self.0.iter().filter(|(own, ..)| own == name).map(|(.., value)| *value).peekable();
        samples.peek().is_some().then(|| samples.sum())
    }

    /// Returns the upper bound of the histogram bucket that contains this quantile. Returns `None` without
    /// observations.
    pub(super) fn quantile(&self, name: &str, share: f64) -> Option<f64> {
        let bucket = format!("{name}_bucket");
        let mut bounds: Vec<(f64, f64)> = Vec::new();
        for (_, labels, value) in self.0.iter().filter(|(own, ..)| *own == bucket) {
            let bound = labels.split(',').find_map(|label| label.strip_prefix("le=\""))?.trim_end_matches('"');
            let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? };
            match bounds.iter_mut().find(|(own, _)| *own == bound) {
                Some((_, count)) => *count += value,
                None => bounds.push((bound, *value)),
            }
        }
        bounds.sort_by(|a, b| a.0.total_cmp(&b.0));
        let total = bounds.last().map(|(_, count)| *count).filter(|count| *count > 0.0)?;
        bounds.into_iter().find(|(_, count)| *count >= total * share).map(|(bound, _)| bound)
    }
}

/// The labels of a sample, as they are on the page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Labels<'a>(&'a str);

impl Labels<'_> {
    /// Returns the value of a label, or an empty text if there is no such label.
    pub(super) fn get(self, name: &str) -> String {
        let mut rest = self.0;
        while let Some((own, after)) = rest.split_once("=\"") {
            let mut value = String::new();
            let mut chars = after.char_indices();
            let mut end = after.len();
            while let Some((at, c)) = chars.next() {
                match c {
                    '"' => {
                        end = at;
                        break;
                    }
                    '\\' => match chars.next() {
                        Some((_, 'n')) => value.push('\n'),
                        Some((_, escaped)) => value.push(escaped),
                        None => {}
                    },
                    c => value.push(c),
                }
            }
            if own.trim_start_matches([',', ' ']) == name {
                return value;
            }
            rest = after.get(end + 1..).unwrap_or_default();
        }
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_and_quantiles_are_over_all_labels() {
        let page = MetricsPage::parse(
            "# TYPE a counter\na{x=\"1\"} 2\na{x=\"2\"} 3\nb_bucket{le=\"0.1\"} 90\nb_bucket{le=\"1\"} 99\n\
             b_bucket{le=\"+Inf\"} 100\nb_sum 3\nb_count 100\nc_bucket{le=\"+Inf\"} 0\n",
        );
        assert_eq!((page.sum("a"), page.sum("missing")), (Some(5.0), None));
        assert_eq!((page.quantile("b", 0.5), page.quantile("b", 0.99)), (Some(0.1), Some(1.0)));
        assert_eq!(page.quantile("b", 0.999), Some(f64::INFINITY));
        assert_eq!((page.quantile("c", 0.5), page.quantile("a", 0.5)), (None, None));
    }

    #[test]
    fn labels_are_read_as_they_were_written() {
        let page = MetricsPage::parse("a{x=\"1, y=\\\"2\\\"\",y=\"b\\\\c\"} 7\n");
        let (labels, value) = page.samples("a").next().expect("a sample");
        assert_eq!((labels.get("x"), labels.get("y"), value), ("1, y=\"2\"".to_owned(), "b\\c".to_owned(), 7.0));
        assert_eq!(labels.get("z"), "");
    }
}
