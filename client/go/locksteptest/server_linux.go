// On Linux, the server exits with the test process, even after a panic or a timeout.

package locksteptest

import "syscall"

func init() {
	processAttributes = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
