// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"time"
)

// Days is a duration that may be written in days.
type Days time.Duration

// Set parses 30d, 1.5d or any value of time.ParseDuration.
func (d *Days) Set(s string) error {
	if number, ok := strings.CutSuffix(strings.TrimSpace(s), "d"); ok {
		n, err := strconv.ParseFloat(number, 64)
		if err != nil || !(math.Abs(n) < 1e5) {
			return fmt.Errorf("%q is not a number of days", s)
		}
		*d = Days(n * 24 * float64(time.Hour))
		return nil
	}
	v, err := time.ParseDuration(s)
	*d = Days(v)
	return err
}

func (d *Days) String() string { return time.Duration(*d).String() }

// Type names the value in a flag's help and errors.
func (d *Days) Type() string { return "duration" }

// WarnOfBareSize prints a warning if the text of a size flag is a number of bytes below 1 MB, which probably lacks its
// unit. Such a value stays valid, because releases have accepted it.
func WarnOfBareSize(w io.Writer, flag, text string) {
	n, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
	if err != nil || n <= 0 || n >= 1e6 {
		return
	}
	unit := "GB"
	if n >= 1000 {
		unit = "MB"
	}
	fmt.Fprintf(w, "warning: --%s %v means %v bytes; add a unit, such as %v%s\n", flag, n, n, n, unit)
}
