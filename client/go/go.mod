module lockstep

go 1.23
