// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"regexp"
	"strconv"
	"strings"

	"github.com/distorch/distorch/placement/catalogue"
)

// known is the prior that a link's name implies: the median rate that programs reach, and the standard deviation
// of its logarithm. The zero value is an unknown link.
type known struct{ gbPerSecond, spread float64 }

// copying is the fraction of a plain copy's rate that programs reach when they copy each weight on demand.
// copyingSpread is the standard deviation of its logarithm.
const (
	copying       = 0.8
	copyingSpread = 0.3
)

var (
	slot   = regexp.MustCompile(`(?:pci(?:e|express)(?:gen)?|gen)([3-7])(?:0)?(?:x(16|8|4|2|1))?`)
	tunnel = regexp.MustCompile(`usb4|(?:thunderbolt|tb)[345]|oculink|nvlink`)
)

// knownLink parses a link's name, such as "pcie4x16", "PCIe 4.0 x16 (CPU)", "Gen4 x16" or "Thunderbolt 4".
func knownLink(name string) known {
	name = strings.NewReplacer(" ", "", "-", "", "_", "", ".", "").Replace(strings.ToLower(name))
	of := func(generation, lanes int) known {
		s := catalogue.Slot{Generation: generation, Lanes: lanes}
		return known{s.BytesPerSecond() * catalogue.PCIe * copying / 1e9, copyingSpread}
	}
	if m := slot.FindStringSubmatch(name); m != nil {
		generation, _ := strconv.Atoi(m[1]) //nolint:errcheck // a digit
		lanes, err := strconv.Atoi(m[2])
		if err != nil {
			lanes = 16
		}
		return of(generation, lanes)
	}
	switch tunnel.FindString(name) {
	case "":
		return known{}
	case "nvlink": // 56 GB/s on an RTX 3090, the last GeForce with NVLink; several hundred on servers
		return known{56.25 * catalogue.Fabric * copying, 2 * copyingSpread}
	case "oculink", "thunderbolt5", "tb5":
		return of(4, 4)
	}
	return of(3, 4) // the PCI Express bandwidth of USB4 and Thunderbolt
}
