// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"bufio"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// pciBus is the sysfs folder that lists the PCI devices.
const pciBus = "sys/bus/pci/devices"

// vendorOf returns the GPU vendor for a PCI vendor ID (pci.ids), or "" for any other vendor.
func vendorOf(id string) string {
	switch id {
	case "0x10de":
		return NVIDIA
	case "0x1002":
		return AMD
	case "0x8086":
		return Intel
	}
	return ""
}

// pci finds the display controllers and accelerators of the three vendors.
func (d *discovery) pci() {
	entries, err := os.ReadDir(d.path(pciBus))
	s := Source{Name: SourceSysfs}
	if err != nil {
		s.Error = "this system does not show its PCI bus"
		if !errors.Is(err, fs.ErrNotExist) {
			s.Error = err.Error()
		}
		d.inv.Sources = append(d.inv.Sources, s)
		return
	}
	names := map[string]string{}
	for _, e := range entries {
		if address(e.Name()) == "" || len(d.inv.GPUs) == maxGPUs {
			continue
		}
		if g, ok := d.readGPU(e.Name()); ok {
			d.inv.GPUs = append(d.inv.GPUs, g)
			names[g.PCIID] = ""
		}
	}
	s.Cards = len(d.inv.GPUs)
	d.inv.Sources = append(d.inv.Sources, s)
	if len(d.inv.GPUs) == 0 {
		return
	}
	d.names(names)
	for i := range d.inv.GPUs {
		g := &d.inv.GPUs[i]
		g.Model = names[g.PCIID]
		if g.Model == "" {
			g.Model = map[string]string{NVIDIA: "NVIDIA", AMD: "AMD", Intel: "Intel"}[g.Vendor] + " card " + g.PCIID
		}
	}
}

// readGPU reads the PCI device at an address. It returns false unless the device is a GPU that could compute.
func (d *discovery) readGPU(at string) (GPU, bool) {
	file := func(name string) string { return d.text(pciBus, at, name) }
	g := GPU{Vendor: vendorOf(file("vendor")), PCI: address(at), NUMA: -1, Minor: -1, Sources: []string{SourceSysfs}}
	class := strings.TrimPrefix(file("class"), "0x")
	// 03 display controllers, 12 processing accelerators (pci.ids).
	if g.Vendor == "" || len(class) != 6 || class[:2] != "03" && class[:2] != "12" {
		return g, false
	}
	if _, err := os.Lstat(d.path(pciBus, at, "physfn")); err == nil {
		return g, false // a virtual function of a GPU that is listed itself
	}
	if g.Vendor == Intel && strings.HasPrefix(at, "0000:00:") {
		d.graphics = true
		return g, false // integrated graphics, which have no memory of their own
	}
	g.PCIID = strings.TrimPrefix(file("vendor"), "0x") + ":" + strings.TrimPrefix(file("device"), "0x")
	if link, err := os.Readlink(d.path(pciBus, at, "driver")); err == nil {
		g.Driver = filepath.Base(link)
	}
	if n, ok := decimal(file("numa_node")); ok { // -1 on a machine with a single NUMA node
		g.NUMA = int(n)
	}
	g.PCIe = d.link(d.path(pciBus, at))
	if port := d.slotPort(at, g.Vendor); port != "" {
		g.PCIe = d.link(port)
	}
	if nodes, err := os.ReadDir(d.path(pciBus, at, "drm")); err == nil {
		for _, n := range nodes {
			if strings.HasPrefix(n.Name(), "renderD") {
				g.Render = "/dev/dri/" + n.Name()
			}
		}
	}
	return g, true
}

// link reads the state of a PCIe link.
func (d *discovery) link(dir string) PCIe {
	file := func(name string) string {
		b, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil || len(b) > maxFile {
			return ""
		}
		return strings.TrimSpace(string(b))
	}
	width := func(name string) int {
		n, ok := decimal(file(name))
		if !ok || n > 32 { // 63 and 255 stand for a link that is down
			return 0
		}
		return int(n)
	}
	return PCIe{
		Generation: generation(file("current_link_speed")), Width: width("current_link_width"),
		MaxGeneration: generation(file("max_link_speed")), MaxWidth: width("max_link_width"),
	}
}

// generation returns the PCIe generation for a link speed, such as 4 for "16.0 GT/s PCIe".
func generation(speed string) int {
	rate, _, _ := strings.Cut(speed, " ")
	return map[string]int{"2.5": 1, "5": 2, "5.0": 2, "8": 3, "8.0": 3, "16": 4, "16.0": 4, "32": 5, "32.0": 5, "64": 6, "64.0": 6}[rate]
}

// slotPort returns the sysfs folder of the port that is linked to the slot, for a GPU with an
// on-board PCIe switch. Links behind that switch always report the full width (AMD since Vega) or
// nothing useful (Intel Arc). It returns "" if the GPU is linked to the slot directly.
func (d *discovery) slotPort(at, vendor string) string {
	id := map[string]string{AMD: "0x1002", Intel: "0x8086"}[vendor]
	dir, err := filepath.EvalSymlinks(d.path(pciBus, at))
	if err != nil || id == "" {
		return ""
	}
	port := ""
	for range 2 { // the switch's downstream and upstream port
		dir = filepath.Dir(dir)
		b, err := os.ReadFile(filepath.Join(dir, "vendor"))
		// The host bridge of an Intel machine has Intel's vendor ID too. A switch differs in that
		// it always has one more port above it.
		if _, up := os.Stat(filepath.Join(filepath.Dir(dir), "vendor")); err != nil || strings.TrimSpace(string(b)) != id || up != nil {
			return ""
		}
		port = dir
	}
	return port
}

// names fills in the device names for IDs such as 10de:2204, from the system's pci.ids file.
func (d *discovery) names(ids map[string]string) {
	for _, name := range []string{"usr/share/hwdata/pci.ids", "usr/share/misc/pci.ids", "var/lib/pciutils/pci.ids"} {
		f, err := os.Open(d.path(name))
		if err != nil {
			continue
		}
		parseNames(bufio.NewScanner(f), ids)
		f.Close()
		return
	}
}

// parseNames parses pci.ids. Vendor lines are not indented, device lines have one tab, and
// subsystem lines have two.
func parseNames(lines *bufio.Scanner, ids map[string]string) {
	vendor := ""
	for n := 0; lines.Scan() && n < 200_000; n++ {
		line := lines.Text()
		switch {
		case line == "" || line[0] == '#' || strings.HasPrefix(line, "\t\t"):
		case line[0] == '\t':
			id, name, ok := strings.Cut(line[1:], "  ")
			if _, wanted := ids[vendor+":"+id]; ok && wanted {
				ids[vendor+":"+id] = brand(vendor) + strings.TrimSpace(name)
			}
		default:
			vendor, _, _ = strings.Cut(line, "  ")
		}
	}
}

// brand returns the vendor prefix for a name from pci.ids, which names only the chip: "GA102
// [GeForce RTX 3090]".
func brand(vendor string) string {
	return map[string]string{"10de": "NVIDIA ", "1002": "AMD ", "8086": "Intel "}[vendor]
}
