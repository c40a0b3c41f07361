// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import "testing"

func TestKnownLink(t *testing.T) {
	const gen3x4 = 8.0 * 128 / 130 / 8 * 4 // GB/s on the line
	for name, times := range map[string]float64{
		"pcie3x4": 1, "pcie3x8_cpu": 2, "PCIe 4.0 x16 (CPU)": 8, "PCI-E 4.0 x8": 4, "Gen4 x16": 8, "PCIe Gen 5": 16, "pci_express_3_x4": 1,
		"usb4": 1, "Thunderbolt 4": 1, "TB5": 2, "OCuLink": 2,
		"p2p_3090_x8": 0, "ram": 0, "x16": 0, "": 0,
	} {
		got := knownLink(name)
		share := got.gbPerSecond / gen3x4
		if times == 0 && got != (known{}) || times > 0 && (share < times/2 || share > times || got.spread <= 0) {
			t.Errorf("%q carries %.2f GB/s, %.2f times PCIe 3.0 x4; want less than %g", name, got.gbPerSecond, share, times)
		}
	}
	if got := knownLink("NVLink"); got.gbPerSecond < 30 {
		t.Errorf("NVLink carries %g GB/s", got.gbPerSecond)
	}
}
