// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package allocation

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Result is the assignment of blocks to devices, with the reasons.
type Result struct {
	Mode       Mode
	Compute    DeviceID // the device that computes all blocks
	Blocks     int
	Bytes      Bytes     // total size of the blocks
	Assignment []Segment // from head to tail; adjacent segments are on different devices
	Devices    []Usage   // in the order in which the devices were given
	Warnings   []string
}

// Segment is a range of consecutive blocks on one device.
type Segment struct {
	Device DeviceID
	First  int
	Blocks int
	Bytes  Bytes
}

// Usage describes the amount that was requested of one device, and the blocks that it got.
type Usage struct {
	Device
	Named    bool   // the string names the device, or implies it as a default
	Asked    string // the value as written, trimmed; empty if the string does not name the device
	Limit    Bytes  // Asked in bytes; all usable free memory for "*"
	Assigned Bytes
	Blocks   int
	Fixed    Bytes // weights that it holds in addition to the blocks
	Why      string
}

// Over returns the amount by which the device's free memory is exceeded, or 0. The default mode
// never exceeds it. Distorch2 mode ignores free memory.
func (u Usage) Over() Bytes { return max(0, u.Assigned+u.Fixed-u.Free) }

// Layout is the part of a Result that a planner needs.
type Layout struct {
	Compute DeviceID
	Spans   []Segment // from head to tail, every block once
	// Contiguous is false if a device has several spans, which the first-fit assignment of
	// Distorch2 mode can produce.
	Contiguous bool
}

// Layout returns the spans of consecutive blocks on each device, and the compute device. Blocks on
// other devices are transferred to the compute device to be computed.
func (r *Result) Layout() Layout {
	seen, contiguous := map[DeviceID]bool{}, true
	for _, s := range r.Assignment {
		contiguous = contiguous && !seen[s.Device]
		seen[s.Device] = true
	}
	return Layout{r.Compute, slices.Clone(r.Assignment), contiguous}
}

// Over returns the first device whose free memory is exceeded, or false if there is none.
func (r *Result) Over() (Usage, bool) {
	for _, u := range r.Devices {
		if u.Over() > 0 {
			return u, true
		}
	}
	return Usage{}, false
}

func (r *Result) warn(format string, args ...any) {
	r.Warnings = append(r.Warnings, fmt.Sprintf(format, args...))
}

// Assign applies a parsed string to devices and blocks, in the mode in which it was parsed.
//
// The error wraps [ErrInput] for invalid devices or blocks. It is a *[SyntaxError] if the string
// names a device that does not exist. In the default mode, it is a *[FitError] if blocks fit
// nowhere or exceed a device's free memory.
func Assign(e *Expr, devices []Device, blocks Blocks) (*Result, error) {
	r, err := assign(e, devices, blocks)
	if short, ok := errors.AsType[*FitError](err); ok {
		short.sum(devices, blocks)
		short.Nearest = nearestFit(e, devices, blocks)
	}
	if err != nil {
		return nil, err
	}
	if e.Mode == Default {
		r.compare(e, devices, blocks)
	}
	return r, nil
}

func assign(e *Expr, devices []Device, blocks Blocks) (*Result, error) {
	t, err := blocks.table()
	if err == nil {
		err = checkDevices(devices)
	}
	if err != nil {
		return nil, err
	}
	r := &Result{Mode: e.Mode, Blocks: t.count(), Bytes: t.total(), Warnings: slices.Clone(e.notes)}
	for _, d := range devices {
		r.Devices = append(r.Devices, Usage{Device: d})
	}
	if e.Mode == Distorch2 {
		return r, e.compat.assign(e, r, t, blocks.Fixed)
	}
	a := &assigner{Expr: e, Result: r, table: t}
	return r, a.run(blocks.Fixed)
}

// ask is the string's request for one device.
type ask struct {
	device int
	limit  Bytes
	rest   bool
	words  []string // as written
}

// assigner holds the state of one assignment in the default mode.
type assigner struct {
	*Expr
	*Result
	table
	asks    []ask
	compute int
}

func (a *assigner) run(fixed Bytes) error {
	if err := a.findCompute(); err != nil {
		return err
	}
	a.Result.Compute = a.Devices[a.compute].ID
	a.Devices[a.compute].Fixed = fixed
	var err error
	switch {
	case len(a.Entries) > 0:
		err = a.askEntries()
	case a.Virtual != nil:
		err = a.askVirtual()
	default:
		a.want(a.compute, a.total(), true, "")
	}
	if err != nil {
		return err
	}
	var ends []int
	if len(a.Entries) > 0 && a.Normalised() {
		ends = a.splitByShares()
	} else {
		ends = a.fill()
	}
	return a.settle(ends)
}

func (a *assigner) findCompute() error {
	if a.Expr.Compute != nil {
		i, err := a.find(*a.Expr.Compute)
		a.compute = i
		return err
	}
	a.compute = max(0, slices.IndexFunc(a.Devices, func(u Usage) bool { return u.ID.Accelerator() }))
	return nil
}

// find returns the index of a device. A name without a node also matches a node's device, if only
// one node has such a device or if the compute device's node has one.
func (a *assigner) find(d DeviceRef) (int, error) {
	var found []int
	for i, u := range a.Devices {
		if u.ID == d.ID {
			return i, nil
		}
		if d.ID.Node() == "" && DeviceID(u.ID.Local()) == d.ID {
			found = append(found, i)
		}
	}
	for _, i := range found {
		if len(found) == 1 || a.Result.Compute != "" && a.Devices[i].ID.Node() == a.Result.Compute.Node() {
			return i, nil
		}
	}
	return 0, missing(a.Expr, d, a.Devices, found)
}

// missing returns the error for a device that does not exist, or that is ambiguous because several
// nodes have it.
func missing(e *Expr, d DeviceRef, devices []Usage, several []int) error {
	p := &problem{at: d.Span, found: fmt.Sprintf("there is no device %s", d.ID)}
	if len(several) > 1 {
		p.found = fmt.Sprintf("%d nodes have a %s", len(several), d.ID)
	}
	var names []string
	for i, u := range devices {
		if len(several) == 0 || slices.Contains(several, i) {
			names = append(names, string(u.ID))
		}
	}
	p.corrected = nearestWord(string(d.ID), names)
	p.expected = "one of " + plaintext.List(names, 8)
	return fault(e.Text, e.Mode, p)
}

func (a *assigner) usable(device int) Bytes {
	return max(0, a.Devices[device].Free-a.Devices[device].Fixed)
}

// want adds to the request for a device. Devices keep the order in which they were first named.
func (a *assigner) want(device int, limit Bytes, rest bool, word string) {
	i := slices.IndexFunc(a.asks, func(x ask) bool { return x.device == device })
	if i < 0 {
		a.asks = append(a.asks, ask{device: device})
		i = len(a.asks) - 1
	}
	x := &a.asks[i]
	x.limit = min(x.limit+limit, maxBytes)
	x.rest = x.rest || rest
	x.words = append(x.words, word)
}

func (a *assigner) askEntries() error {
	amounts, rest := false, false
	for _, x := range a.Entries {
		i, err := a.find(x.Device)
		if err != nil {
			return err
		}
		limit := Bytes(0)
		switch v := x.Value; {
		case v.Kind == Amount:
			limit, amounts = v.Bytes, true
		case v.Kind == Rest:
			rest = true
		case v.Kind == Share || a.shares:
			limit = part(a.total(), v.Number/100)
		default:
			limit = part(a.usable(i), v.Number)
		}
		a.want(i, limit, x.Value.Kind == Rest, a.Text[x.Value.Span.Start:x.Value.Span.End])
	}
	for _, x := range a.asks {
		if name := a.Devices[x.device].ID; len(x.words) > 1 && x.rest {
			a.warn("%s is named %d times; its * decides", name, len(x.words))
		} else if len(x.words) > 1 {
			a.warn("%s is named %d times; the amounts are added", name, len(x.words))
		}
	}
	if amounts && !rest {
		a.wantCPU()
	}
	return nil
}

// wantCPU assigns the blocks that the amounts leave over to the CPU, unless the string names the CPU.
func (a *assigner) wantCPU() {
	asked := Bytes(0)
	for _, x := range a.asks {
		asked += x.limit
	}
	i, err := a.find(DeviceRef{ID: a.Result.Compute.on("cpu")})
	if err != nil || slices.ContainsFunc(a.asks, func(x ask) bool { return x.device == i }) {
		return
	}
	a.want(i, 0, true, "")
}

// part returns a fraction of an amount, rounded to the nearest byte. Rounding makes 0.1 of 10
// blocks exactly one block, despite floating-point error.
func part(b Bytes, fraction float64) Bytes {
	return Bytes(math.Round(min(float64(b)*fraction, maxBytes)))
}

func (a *assigner) askVirtual() error {
	v := a.Virtual
	a.want(a.compute, max(0, a.total()-v.Bytes), false, a.Text[v.Span.Start:v.Span.End])
	if v.Bytes == 0 {
		return nil
	}
	for _, d := range v.Donors {
		i, err := a.find(d)
		if err != nil {
			return err
		}
		if i == a.compute {
			a.warn("%s computes and cannot be its own donor", a.Devices[i].ID)
			continue
		}
		a.want(i, 0, true, "donor")
	}
	if len(a.asks) == 1 {
		cpu := DeviceRef{Span{v.Span.End, v.Span.End}, a.Result.Compute.on("cpu")}
		i, err := a.find(cpu)
		if err != nil || i == a.compute {
			return fault(a.Text, Default, &problem{cpu.Span, "no donor", "a donor other than the compute device", "", false})
		}
		a.want(i, 0, true, "donor")
	}
	return nil
}

// fill gives each request its range of blocks, and returns the ends of the ranges. The last "*"
// takes the remaining blocks. Devices that are named after it take their blocks from the tail.
func (a *assigner) fill() []int {
	ends := make([]int, len(a.asks))
	last := -1
	for i, x := range a.asks {
		if x.rest {
			last = i
		}
	}
	at := 0
	for i, x := range a.asks {
		if last >= 0 && i >= last {
			break
		}
		limit := x.limit
		if x.rest {
			limit = a.usable(x.device)
		}
		at = a.upTo(at, a.count(), limit)
		ends[i] = at
	}
	if last >= 0 {
		end := a.count()
		for i := len(a.asks) - 1; i >= last; i-- {
			ends[i] = end
			if i > last {
				end = a.downTo(at, end, a.asks[i].limit)
			}
		}
	}
	return ends
}

// splitByShares splits the model at the cumulative shares, and returns the ends of the ranges. Each
// split point is rounded down to a block boundary. The last device with a share takes the rest.
func (a *assigner) splitByShares() []int {
	whole := a.shareSum()
	if math.Abs(whole-100) > 1e-9 {
		a.warn("the percentages sum to %.6g and are taken by their sum", whole)
	}
	shares := make([]float64, len(a.asks))
	for _, x := range a.Entries {
		i, err := a.find(x.Device)
		if err != nil {
			continue // unreachable: askEntries has found every device
		}
		shares[slices.IndexFunc(a.asks, func(k ask) bool { return k.device == i })] += x.Value.Number
	}
	ends := make([]int, len(a.asks))
	sum, last := 0.0, 0
	for i := range a.asks {
		sum += shares[i]
		if shares[i] > 0 {
			last = i
		}
		a.asks[i].limit = part(a.total(), shares[i]/whole)
		ends[i] = a.upTo(0, a.count(), part(a.total(), sum/whole))
	}
	for i := last; i < len(ends); i++ {
		ends[i] = a.count()
	}
	return ends
}

// settle records the ranges in the result. It returns a *FitError if they do not fit.
func (a *assigner) settle(ends []int) error {
	at, short := 0, error(nil)
	for i, x := range a.asks {
		u := &a.Devices[x.device]
		u.Named, u.Asked, u.Limit = true, strings.Join(x.words, " + "), x.limit
		if x.rest {
			u.Limit = a.usable(x.device)
		}
		from := at
		at = ends[i]
		u.Blocks, u.Assigned = at-from, a.bytes(from, at)
		a.explain(x, i, from, at)
		if u.Blocks > 0 {
			a.Assignment = append(a.Assignment, Segment{u.ID, from, u.Blocks, u.Assigned})
		}
		if over := u.Over(); over > 0 && short == nil {
			short = &FitError{Device: u.ID, Blocks: u.Blocks, Needed: u.Assigned + u.Fixed, Free: u.Free, Short: over}
		}
	}
	if at < a.count() && short == nil {
		short = &FitError{First: at, Blocks: a.count() - at, Needed: a.bytes(at, a.count()), Short: a.bytes(at, a.count())}
	}
	// This check comes last. It catches a compute device without blocks whose fixed weights do not fit.
	if u := a.Devices[a.compute]; short == nil && u.Over() > 0 {
		short = &FitError{Device: u.ID, Needed: u.Fixed, Free: u.Free, Short: u.Over()}
	}
	return short
}
