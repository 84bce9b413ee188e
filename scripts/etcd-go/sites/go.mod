module outside/sites

go 1.19
