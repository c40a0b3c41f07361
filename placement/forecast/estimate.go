// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"math"
	"slices"
)

// The priors on measurements.
const (
	usualError  = 0.015 // typical relative error of one row
	errorSpread = 1.5   // standard deviation of its logarithm: from about 0.001 to 0.1
	disturbed   = 0.1   // probability that the row at offload 0 is a slow outlier, as on a nearly full GPU
	disturbance = 0.15  // relative size of that slowdown
	covered     = 1.645 // standard deviations to each side that cover 90 %
)

// Estimate is a fitted line with its uncertainty.
type Estimate struct {
	Line
	bb, bs, ss float64 // covariance of BaseSeconds and SecondsPerGB
	noise      float64 // relative variance of a measurement
}

// Interval returns the 90 % prediction interval for a measurement with offloadGB GB offloaded.
func (e Estimate) Interval(offloadGB float64) (low, high float64) {
	at := e.At(offloadGB)
	v := e.bb + 2*e.bs*offloadGB + e.ss*offloadGB*offloadGB + e.noise*at*at
	off := covered * math.Sqrt(max(0, v))
	return max(0, at-off), at + off
}

// scatter is a discrete distribution of the relative measurement error, with log probabilities.
type scatter [12]struct{ sigma, log float64 }

// scatterOf estimates that distribution from the rows at offload 0, which measure the same device for every link.
// Equal values count as one measurement. With fewer than three, it returns the prior.
func scatterOf(columns []Column) (s scatter) {
	var bases []float64
	for _, c := range columns {
		bases = append(bases, math.Log(c.Samples[0].Seconds))
	}
	slices.Sort(bases)
	bases = slices.Compact(bases)
	mid := len(bases) / 2
	for i := range s {
		sigma := 1e-3 * math.Pow(100, float64(i)/float64(len(s)-1))
		z := math.Log(sigma/usualError) / errorSpread
		s[i].sigma, s[i].log = sigma, -z*z/2
		for j, b := range bases {
			if len(bases) >= 3 && j != mid {
				off := b - bases[mid]
				other := disturbance * (1 + off*off/(disturbance*disturbance)) // a Cauchy distribution: perhaps another machine
				s[i].log += math.Log((1-disturbed)*math.Exp(-off*off/(2*sigma*sigma))/sigma + disturbed/other)
			}
		}
	}
	return s
}

// rows holds weighted sums over measurements. The weights are 1/seconds², because the errors are relative.
type rows struct {
	n          int
	weight     float64
	x, t       float64 // means of offload and seconds
	xx, xt, tt float64 // sums about the means
}

func sum(samples []Sample) rows {
	r := rows{n: len(samples)}
	for _, s := range samples {
		w := 1 / (s.Seconds * s.Seconds)
		r.weight += w
		r.x += w * s.OffloadGB
		r.t += w * s.Seconds
	}
	r.x /= r.weight
	r.t /= r.weight
	for _, s := range samples {
		w, x, t := 1/(s.Seconds*s.Seconds), s.OffloadGB-r.x, s.Seconds-r.t
		r.xx += w * x * x
		r.xt += w * x * t
		r.tt += w * t * t
	}
	return r
}

// squares returns the weighted sum of squared residuals for a line with this slope.
func (r rows) squares(slope float64) float64 {
	return max(0, r.tt-2*slope*r.xt+slope*slope*r.xx)
}

// estimate fits a link's line to at least two samples, which are sorted by offload and start at 0. errors is the
// distribution of their relative error.
//
// If the link's rate is known, its seconds per GB have a log-normal prior, and the result is the posterior mean.
// Otherwise the result is the least-squares line with a slope of at least 0.
func estimate(samples []Sample, link known, forwards int, errors scatter) Estimate {
	if link.gbPerSecond == 0 {
		e := minSquares(sum(samples), errors)
		if len(samples) == fitted && e.SecondsPerGB > 0 {
			e.Line = Fit(samples[0], samples[1]) // the same line, without rounding errors
		}
		return e
	}
	const steps, widest = 48, 4.0 // standard deviations of the prior
	later := sum(samples[1:])
	var m moments
	for i := range steps + 1 {
		z := widest * (2*float64(i)/steps - 1)
		slope := float64(forwards) / link.gbPerSecond * math.Exp(link.spread*z)
		left, base := later.squares(slope), later.t-slope*later.x
		for _, e := range errors {
			v := e.sigma * e.sigma
			log := e.log - z*z/2 - left/(2*v) - float64(later.n-1)*math.Log(e.sigma)
			m.base(log, samples[0].Seconds, Line{base, slope}, v, v/later.weight)
		}
	}
	return m.estimate()
}

func minSquares(r rows, errors scatter) Estimate {
	slope := 0.0
	if r.xx > 0 {
		slope = max(0, r.xt/r.xx)
	}
	var m moments
	for _, e := range errors {
		v := e.sigma * e.sigma
		m.add(e.log-r.squares(slope)/(2*v)-float64(r.n-2)*math.Log(e.sigma), Line{}, 0, v)
	}
	out := m.estimate()
	out.Line = Line{r.t - slope*r.x, slope}
	if r.xx > 0 {
		out.ss = out.noise / r.xx
	}
	out.bb, out.bs = out.noise/r.weight+out.ss*r.x*r.x, -out.ss*r.x
	return out
}

// moments accumulates the moments of lines that are weighted by their log probabilities.
type moments struct {
	some       bool
	top        float64 // the largest log probability, which has the weight 1
	weight     float64
	b, s       float64
	bb, bs, ss float64
	noise      float64
}

// base adds a line that was fitted to the later samples, whose base has the variance v1. It first conditions the
// line on the sample at offload 0, which is either as accurate as the others or a slow outlier.
func (m *moments) base(log, first float64, l Line, v, v1 float64) {
	v0, off := v*first*first, first-l.BaseSeconds
	both := v0 + v1
	agreed := Line{(first*v1 + l.BaseSeconds*v0) / both, l.SecondsPerGB}
	m.add(log+math.Log(1-disturbed)-off*off/(2*both)-math.Log(both)/2, agreed, v0*v1/both, v)
	// The sum of a normal error and a one-sided slowdown has the skew normal distribution.
	slow := disturbance * disturbance * first * first
	all := both + slow
	share := math.Erfc(-off*math.Sqrt(slow/(2*both*all))) / 2
	m.add(log+math.Log(2*disturbed*share)-off*off/(2*all)-math.Log(all)/2, l, v1, v)
}

func (m *moments) add(log float64, l Line, variance, noise float64) {
	if !m.some || log > m.top {
		old := math.Exp(m.top - log)
		if !m.some {
			old = 0
		}
		for _, x := range []*float64{&m.weight, &m.b, &m.s, &m.bb, &m.bs, &m.ss, &m.noise} {
			*x *= old
		}
		m.some, m.top = true, log
	}
	w := math.Exp(log - m.top)
	m.weight += w
	m.b += w * l.BaseSeconds
	m.s += w * l.SecondsPerGB
	m.bb += w * (l.BaseSeconds*l.BaseSeconds + variance)
	m.bs += w * l.BaseSeconds * l.SecondsPerGB
	m.ss += w * l.SecondsPerGB * l.SecondsPerGB
	m.noise += w * noise
}

func (m *moments) estimate() Estimate {
	b, s := m.b/m.weight, m.s/m.weight
	return Estimate{Line{b, s}, m.bb/m.weight - b*b, m.bs/m.weight - b*s, m.ss/m.weight - s*s, m.noise / m.weight}
}
