// Reduces rounds to medians, and compares two stores in a Markdown table.

package bench

import (
	"fmt"
	"math"
	"sort"
	"strconv"
	"strings"
	"time"
)

// Result is the figures of one round, or the medians of several.
type Result struct {
	Rate, MinRate, MaxRate float64 // ops/s
	P50, P99               float64 // ms
	ModestP99              float64 // ms, of a modest caller beside the load; NaN without one
	ServerCPU, ClientCPU   float64 // µs per request
	WrittenBytes           float64 // per request
	Failures               Sample  // without latencies
}

// NewResult computes the figures of a round.
func NewResult(calls, modest Sample, used Usage) Result {
	count := float64(calls.Succeeded())
	rate := count / used.Elapsed.Seconds()
	perRequest := func(cpu time.Duration) float64 { return cpu.Seconds() * 1e6 / count }
	result := Result{
		Rate: rate, MinRate: rate, MaxRate: rate,
		P50: calls.Percentile(50), P99: calls.Percentile(99), ModestP99: modest.Percentile(99),
		ServerCPU: perRequest(used.ServerCPU), ClientCPU: perRequest(used.ClientCPU),
		WrittenBytes: used.WrittenBytes / count,
	}
	result.Failures.Merge(calls)
	result.Failures.Merge(modest)
	result.Failures.Latencies = nil
	return result
}

// Median takes the median of each figure, and the failures of all rounds.
func Median(rounds []Result) Result {
	sorted := func(figure func(Result) float64) (all []float64) {
		for _, round := range rounds {
			all = append(all, figure(round))
		}
		sort.Float64s(all)
		return all
	}
	median := func(figure func(Result) float64) float64 {
		all := sorted(figure)
		return (all[(len(all)-1)/2] + all[len(all)/2]) / 2
	}
	rate := func(r Result) float64 { return r.Rate }
	result := Result{
		Rate: median(rate), MinRate: sorted(rate)[0], MaxRate: sorted(rate)[len(rounds)-1],
		P50:          median(func(r Result) float64 { return r.P50 }),
		P99:          median(func(r Result) float64 { return r.P99 }),
		ModestP99:    median(func(r Result) float64 { return r.ModestP99 }),
		ServerCPU:    median(func(r Result) float64 { return r.ServerCPU }),
		ClientCPU:    median(func(r Result) float64 { return r.ClientCPU }),
		WrittenBytes: median(func(r Result) float64 { return r.WrittenBytes }),
	}
	for _, round := range rounds {
		result.Failures.Merge(round.Failures)
	}
	return result
}

func (r Result) String() string {
	text := fmt.Sprintf("%6.0f a second (%.0f to %.0f); for a call the servers take %.1f us, the client %.1f us; p50 %s ms, p99 %s ms; %s bytes to disk",
		r.Rate, r.MinRate, r.MaxRate, r.ServerCPU, r.ClientCPU, figure(r.P50), figure(r.P99), figure(r.WrittenBytes))
	if !math.IsNaN(r.ModestP99) {
		text += fmt.Sprintf("; the modest caller's p99 %s ms", figure(r.ModestP99))
	}
	return text + r.Failures.problems()
}

// Formats a number as the manual does: at most three significant digits, and commas.
func figure(value float64) string {
	switch {
	case math.IsNaN(value) || math.IsInf(value, 0):
		return "-"
	case value == 0:
		return "0"
	case value < 0.995:
		return fmt.Sprintf("%.2f", value)
	case value < 9.95:
		return fmt.Sprintf("%.1f", value)
	}
	rounded, _ := strconv.ParseFloat(fmt.Sprintf("%.3g", value), 64)
	return Commas(int(math.Round(rounded)))
}

// Commas formats a count with a comma between thousands.
func Commas(count int) string {
	if count < 1000 {
		return strconv.Itoa(count)
	}
	return fmt.Sprintf("%s,%03d", Commas(count/1000), count%1000)
}

// Size formats a number of bytes, in decimal units.
func Size(bytes float64) string {
	units := []string{"bytes", "KB", "MB", "GB", "TB"}
	for ; bytes >= 999.5 && len(units) > 1; units = units[1:] {
		bytes /= 1000
	}
	return strings.TrimSuffix(figure(bytes), ".0") + " " + units[0]
}

// Row is the results of one workload for a store, and for the baseline that it is compared with.
type Row struct {
	Workload        string
	Group           string // each group has its own geometric means
	Callers         int
	Store, Baseline Result
}

func (r Row) rateRatio() float64 { return r.Store.Rate / r.Baseline.Rate }
func (r Row) cpuRatio() float64  { return r.Store.ServerCPU / r.Baseline.ServerCPU }
func (r Row) p99Ratio() float64  { return r.Store.P99 / r.Baseline.P99 }

// Ratios describes the store's figures as multiples of the baseline's.
func (r Row) Ratios() string {
	return fmt.Sprintf("rate %.2f, CPU %.2f, p99 %.2f", r.rateRatio(), r.cpuRatio(), r.p99Ratio())
}

// Table formats the rows, worst first, and their geometric means. The worst row has the lowest
// ratio of rates or, if the rates were fixed, the highest ratio of p99.
func Table(store, baseline string, rows []Row, isRateFixed bool) string {
	var names []string
	groups := map[string][]Row{}
	for _, row := range rows {
		if groups[row.Group] == nil {
			names = append(names, row.Group)
		}
		groups[row.Group] = append(groups[row.Group], row)
	}
	sort.SliceStable(rows, func(i, j int) bool {
		if isRateFixed {
			return rows[i].p99Ratio() > rows[j].p99Ratio()
		}
		return rows[i].rateRatio() < rows[j].rateRatio()
	})
	text := fmt.Sprintf("Pairs and ratios are %s / %s. CPU and disk writes are per request.\n\n", store, baseline)
	text += tableHead("workload", "clients", "ops/s", "ratio", "servers' CPU, µs", "ratio", "p50, ms", "p99, ms",
		"client's CPU, µs", "bytes to disk", "errors")
	pair := func(ours, theirs float64) string { return figure(ours) + " / " + figure(theirs) }
	for _, row := range rows {
		a, b := row.Store, row.Baseline
		text += tableLine(row.Workload, Commas(row.Callers), pair(a.Rate, b.Rate), ratio(row.rateRatio()),
			pair(a.ServerCPU, b.ServerCPU), ratio(row.cpuRatio()), pair(a.P50, b.P50), pair(a.P99, b.P99),
			pair(a.ClientCPU, b.ClientCPU), pair(a.WrittenBytes, b.WrittenBytes),
			Commas(a.Failures.Errors+a.Failures.Missed)+" / "+Commas(b.Failures.Errors+b.Failures.Missed))
	}
	for _, name := range names {
		title := "geometric mean"
		if len(names) > 1 {
			title += fmt.Sprintf(" of the %d %s", len(groups[name]), name)
		}
		text += meansLine(title, groups[name])
	}
	return text
}

func ratio(value float64) string { return fmt.Sprintf("%.2f", value) }

func meansLine(title string, rows []Row) string {
	mean := func(of func(Row) float64) string {
		sum := 0.0
		for _, row := range rows {
			sum += math.Log(of(row))
		}
		return ratio(math.Exp(sum / float64(len(rows))))
	}
	return tableLine(title, "", "", mean(Row.rateRatio), "", mean(Row.cpuRatio), "", "ratio "+mean(Row.p99Ratio), "", "", "")
}

func tableLine(cells ...string) string { return "| " + strings.Join(cells, " | ") + " |\n" }

func tableHead(cells ...string) string {
	return tableLine(cells...) + strings.Repeat("|---", len(cells)) + "|\n"
}
