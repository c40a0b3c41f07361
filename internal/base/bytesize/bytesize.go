// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package bytesize parses and formats amounts of bytes. It holds the one table of units behind the
// Bytes types of the configuration, the tensors, the solver and the allocation strings.
//
// Any package may import it. It does no I/O.
package bytesize

import (
	"fmt"
	"math"
	"math/bits"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// prefixes are the unit prefixes for the powers 1 to 6 of 1000 or 1024.
const prefixes = "kMGTPE"

// Powers that callers use as the largest unit.
const (
	Giga = 3
	Tera = 4
	Exa  = 6
)

// unit returns the name and size of 1000 or, if binary, 1024 to the given power.
func unit(power int, binary bool) (name string, bytes uint64) {
	switch {
	case power == 0:
		return "B", 1
	case binary:
		return strings.ToUpper(prefixes[power-1:power]) + "iB", 1 << (10 * power)
	}
	return prefixes[power-1:power] + "B", uint64(math.Pow10(3 * power))
}

// Scale returns the smallest decimal unit, up to the power maxPower, in which the magnitude of n is
// below limit. A limit just under 1000 keeps a rounded number from being printed as 1000.
func Scale(n, limit float64, maxPower int) (name string, bytes float64) {
	for power := 0; ; power++ {
		if name, size := unit(power, false); power == maxPower || math.Abs(n)/float64(size) < limit {
			return name, float64(size)
		}
	}
}

// Decimal formats n in the unit that Scale chooses, with one decimal place: "512 B", "23.8 GB".
func Decimal(n int64, limit float64, maxPower int) string {
	name, size := Scale(float64(n), limit, maxPower)
	if size == 1 {
		return fmt.Sprintf("%d B", n)
	}
	return fmt.Sprintf("%.1f %s", float64(n)/size, name)
}

// Binary formats n in binary units with up to three decimal places: "512 B", "1.5 GiB".
func Binary(n int64) string {
	power := min(max(bits.Len64(uint64(max(n, -n)))-1, 0)/10, Tera)
	name, size := unit(power, true)
	number := strconv.FormatFloat(float64(n)/float64(size), 'f', 3, 64)
	return strings.TrimSuffix(strings.TrimRight(number, "0"), ".") + " " + name
}

// Memory formats an amount of RAM or GPU memory, which vendors and drivers count in binary units:
// "23.3 GiB", or "512 MiB" below 1 GiB. Below 10 MiB it has two significant digits.
func Memory[T ~int64 | ~uint64](n T) string {
	if n >= 1<<10 && n < 10<<20 {
		return fmt.Sprintf("%.2g MiB", float64(n)/(1<<20))
	}
	if n < 1<<30 {
		return fmt.Sprintf("%.0f MiB", float64(n)/(1<<20))
	}
	return fmt.Sprintf("%.1f GiB", float64(n)/(1<<30))
}

// Exact formats n in the largest unit that divides it: "6GB", "512MiB". If both units of one power
// divide it, preferBinary decides.
func Exact(n uint64, preferBinary bool) string {
	for power := Tera; power > 0 && n > 0; power-- {
		for _, binary := range []bool{preferBinary, !preferBinary} {
			if name, size := unit(power, binary); n%size == 0 {
				return strconv.FormatUint(n/size, 10) + name
			}
		}
	}
	return strconv.FormatUint(n, 10) + "B"
}

// Unit returns the size of a unit in any letter case, or 0 if it is unknown. GB and G are decimal,
// GiB and Gi are binary, and the largest prefix is T.
func Unit(name string) uint64 {
	name = strings.ToLower(name)
	for power := range Tera + 1 {
		for _, binary := range []bool{false, true} {
			full, size := unit(power, binary)
			if full = strings.ToLower(full); name == full || power > 0 && name+"b" == full {
				return size
			}
		}
	}
	return 0
}

// Parse reads a number with an optional [Unit], such as 6GB, 1.5Gi or 1000. The result fits an int64.
func Parse(s string) (uint64, error) {
	number, size := strings.ToLower(strings.TrimSpace(s)), uint64(1)
	for i := max(len(number)-len("gib"), 0); i < len(number); i++ {
		if bytes := Unit(number[i:]); bytes != 0 {
			number, size = strings.TrimSpace(number[:i]), bytes
		}
	}
	number, err := plaintext.Number(number, false)
	if err != nil {
		return 0, fmt.Errorf("amount of memory %q: %w", s, err)
	}
	if n, err := strconv.ParseUint(number, 10, 64); err == nil && n <= math.MaxInt64/size {
		return n * size, nil
	}
	f, err := strconv.ParseFloat(number, 64)
	if err != nil || math.IsNaN(f) || f < 0 || f*float64(size) >= math.MaxInt64 {
		if strings.HasSuffix(number, "%") {
			return 0, fmt.Errorf("amount of memory %q: percentages are not supported; want an amount such as 6GB", s)
		}
		return 0, fmt.Errorf("amount of memory %q: want a number with an optional unit, such as 6GB or 512MiB", s)
	}
	return uint64(math.Round(f * float64(size))), nil
}
